// Package datadir manages a node's data directory: it locks the directory and stores the identities of the node
// and its peers. Handshakes compare these identities to detect a wiped, restored or cloned node (P14, ADR 0027).
//
//	dir.go     Dir, its lock, and the records in node.json and peers.json
//	starts.go  the history of a node's starts
//	reset.go   replaces the whole content atomically
//	file.go    atomic JSON files and free disk space
package datadir

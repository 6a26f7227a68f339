// Package auth authenticates connections with mutual TLS 1.3. Every certificate names one identity by a URI, and
// a dialer verifies that identity instead of the host name. See docs/security.md.
//
//	identity.go     Role, Identity and Peer: who is at the other end of a connection
//	ca.go           CA: issues certificates
//	credentials.go  Credentials: the key, certificate and trusted CAs of a process, and their reload
//	handshake.go    TLS for gRPC, HTTP and Raft connections
//	directory.go    Directory: a CA and the files that it has issued; renewal and CA rotation
//	find.go         how servers and clients find their credentials
package auth

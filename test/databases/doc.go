// Package databases tests transactions across PostgreSQL, MariaDB and the embedded KV store, with real server, node and
// agent processes. It checks the results directly in the databases. It has no API. It is a module of its own, because
// it uses the Go library.
//
//	go test -C test/databases -run TestKilled -rounds 10
//	make bench PARTS=settlement   # also how soon branches are settled after a kill
package databases

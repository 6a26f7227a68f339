// Package databases tests transactions across PostgreSQL, MariaDB and the embedded KV store, with real server, node and
// agent processes. It is not public: its API may change in any release. It checks the results directly in the
// databases.
//
//	go test ./test/databases -run TestKilled -rounds 10
//	make bench PARTS=settlement   # also how soon branches are settled after a kill
package databases

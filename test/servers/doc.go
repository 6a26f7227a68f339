// Package servers tests the two-phase commit of the database servers themselves, with plain SQL and no cluster. It is not
// public: its API may change in any release. Concordat's guarantee depends on these servers, and several of them lose the
// writes of a prepared branch.
//
// TestMatrix crosses kinds of table, schema changes, and the moments at which a change can meet a branch. It compares
// the rows and indexes with what the branch's decision requires. The cases that are known to fail are listed in
// testdata, so the test fails when a server gains or loses a bug. docs/design/server-bugs.md describes them.
//
//	make soak PARTS=server-bugs
//	PATH=$(.ci/deps mariadb-11.8):$PATH go test -tags soak ./test/servers -server mariadb-11.8 -cases partitioned/
//
// After reviewing a difference and correcting that page, add -update to record it.
package servers

// Package dbwatch follows each database from one server to the next, and checks after a restart or a failover that the
// new server has lost no commit.
//
// Each start of a server is an instance. The leader gives it a number, the epoch, and admits it after the check: only then
// may it take part in transactions. An instance has every commit up to its watermark, a position in the cluster's log that
// is stored in the database. A sighting is an instance and the agents that reach it. A witness is an agent that has last
// reached only the current instance, so that its address is known to be right.
//
// A watcher runs rounds (watch.go). Each round chooses the server to use (choose.go), if need be by asking all agents
// (survey.go). A new server is checked and admitted (check.go). If it lacks commits, an operator decides (lostcommits.go).
//
// Rules such as F1 are in docs/design/failover.md, S7 in pause.md. The terms are in docs/design/terms.md.
package dbwatch

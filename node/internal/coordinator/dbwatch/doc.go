// Package dbwatch follows each database from one server to the next, and checks after a restart or a failover that the
// new server has lost no commit (docs/design/failover.md).
//
// A watcher runs rounds (watch.go). Each round finds the server to use (failover.go), if need be by asking all agents
// (survey.go). A new server is checked and admitted (check.go). If it lacks commits, an operator decides (lostcommits.go).
package dbwatch

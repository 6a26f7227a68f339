// Package deadlocks joins the agents' reports of who waits for whom, and chooses the victims of deadlocks.
//
// It logs nothing in Raft, and does not verify its leadership: the worst that a deposed leader can do is to fail a run
// that has not committed. docs/design/deadlocks.md has the rules.
package deadlocks

// Package history finds out whether the cluster's log has lost history, as after a restore of all nodes from older
// copies. Only the fences that participants have stored can show that (P14).
//
// A Checker compares each fence with the log, and logs the participant's claim if the log is older. Until the comparison
// has ended, the leader must not presume that an unknown transaction has aborted. Package census finds what a loss has
// left behind.
//
// Rules such as P14 are in docs/design/protocol.md. The terms are in docs/design/terms.md.
package history

// Package transactions runs two-phase commit at the leader. Package twophase says what each transaction does next; this
// package proposes the commands, starts the calls, and lets callers wait for the outcome.
//
// Start reading at Runner.Submit. A transaction then passes through admission.go, begin.go, prepare.go, decide.go and
// settle.go. transaction.go has the event loop that drives these steps. A new leader starts at resume.go.
//
// Rules such as P2 are in docs/design/protocol.md, A2 in interactive-protocol.md, F2 in failover.md, S2 in pause.md. The
// terms are in docs/design/terms.md.
package transactions

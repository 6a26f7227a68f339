// Package transactions runs two-phase commit at the leader. Package twophase says what each transaction does next; this
// package proposes the commands, starts the calls, and lets callers wait for the outcome.
//
// Start reading at Runner.Submit. A transaction then passes through admission.go, begin.go, prepare.go, decide.go and
// settle.go. transaction.go has the event loop that drives these steps. A new leader starts at resume.go.
package transactions

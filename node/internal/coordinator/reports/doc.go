// Package reports keeps what the log does not say about transactions, so that people can find out what went
// wrong: the callers' reports, and the branches that a commit has left out.
//
// It is in the leader's memory, except for one line in the process's log. No decision depends on it.
//
// Rules such as A4 are in docs/design/interactive-protocol.md. The terms are in docs/design/terms.md.
package reports

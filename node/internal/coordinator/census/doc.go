// Package census asks the participants for their prepared branches, and finds those whose outcome the log does not know,
// for example because it has lost history (P14). Such a branch waits for an operator, and its id may have committed.
//
// It settles nothing: package operator does that.
//
// Rules such as P7 are in docs/design/protocol.md, A7 in interactive-protocol.md. The terms are in docs/design/terms.md.
package census

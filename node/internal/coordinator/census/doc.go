// Package census asks the participants for their prepared branches, and finds those whose outcome the log does not know,
// for example because it has lost history (ADR 0028). Such a branch waits for an operator, and its id may have committed.
//
// It settles nothing: package operator does that.
package census

// Package interactive has the leader's rules for the branches that applications prepare themselves, the
// application branches. It parses receipts, refuses runs, and tells agents what to do with the branches and markers
// that they find.
//
// Once a run is submitted, package transactions commits it.
//
// Rules such as A2 are in docs/design/interactive-protocol.md, F2 in failover.md. The terms are in docs/design/terms.md.
package interactive

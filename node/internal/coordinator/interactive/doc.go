// Package interactive has the leader's rules for the branches that applications prepare themselves
// (docs/design/interactive-protocol.md). It parses receipts, refuses runs, and tells agents what to do with the branches
// and markers that they find.
//
// Once a run is submitted, package transactions commits it.
package interactive

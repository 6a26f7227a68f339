// Package operator carries out 'concordat tx resolve', by which an operator resolves transactions that the cluster
// cannot resolve by itself. It gives up branches, acknowledges damage that was repaired, or replaces a decision that
// the log has lost.
//
// Rules such as P6 are in docs/design/protocol.md, A7 in interactive-protocol.md. The terms are in docs/design/terms.md.
package operator

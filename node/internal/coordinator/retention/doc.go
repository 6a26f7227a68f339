// Package retention drops finished transactions from the replicated state when they are old enough, or too many (P8). It
// also knows for how long the state really remembers an id.
//
// Rules such as P8 are in docs/design/protocol.md. The terms are in docs/design/terms.md.
package retention

// Package retention drops finished transactions from the replicated state when they are old enough, or too many (P8). It
// also knows for how long the state really remembers an id.
package retention

// Package participants calls the participants. It has one Client for each, which probes the registered endpoints, uses
// a healthy one, and sends every call with the leader's fence (P14). The fence says who sends a message and whom it is
// for, so that a participant can reject an old or misdirected one.
//
// It does not know why a call is made. Start reading at Client.Start in call.go.
//
// Rules such as F1 are in docs/design/failover.md, P14 in protocol.md, A1 in interactive-protocol.md. The terms are in
// docs/design/terms.md.
package participants

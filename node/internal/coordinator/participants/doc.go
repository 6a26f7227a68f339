// Package participants calls the participants. It has one Client for each, which probes the registered endpoints, uses
// a healthy one, and sends every call with the leader's fence (P14).
//
// It does not know why a call is made. Start reading at Client.Start in call.go.
package participants

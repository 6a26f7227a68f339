// Package replicated is the leader's access to the replicated state: it reads records, proposes commands, and checks
// that this node still leads. It also turns a failed proposal into the error that a client gets.
//
// Every other part of the leader gets a State. A State knows none of them.
//
// Rules such as P7 are in docs/design/protocol.md, F2 in failover.md, A3 in interactive-protocol.md. The terms are in
// docs/design/terms.md.
package replicated

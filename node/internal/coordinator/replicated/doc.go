// Package replicated is the leader's access to the replicated state: it reads records, proposes commands, and checks
// that this node still leads. It also turns a failed proposal into the error that a client gets.
//
// Every other part of the leader gets a State. A State knows none of them.
package replicated

// Package coordinator does the work of the leader. The work is divided among its subpackages, which are called parts.
// This package only creates them, starts them and stops them.
//
// A Coordinator lives as long as its node. Each time the node is elected, it creates a Leadership with a new set of
// parts. All that they hold is in memory only: the next leader rebuilds it from the replicated state.
//
// A part never gets the Leadership, and imports only the parts that come before it in docs/design/architecture.md.
// Start reading at Runner.Submit in package transactions.
//
// Most tests of the parts are in test/inprocess and test/sim, which run whole clusters.
//
// Rules such as P3 are in docs/design/protocol.md. The terms are in docs/design/terms.md.
package coordinator

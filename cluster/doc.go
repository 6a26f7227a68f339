// Package cluster replicates an fsm.Machine with hashicorp/raft.
// It is not public: its API may change in any release.
//
// Propose queues a command. The proposer packs queued commands into one log entry, Raft commits it, the machine
// applies it, and each caller receives its own result. Only Raft's goroutine writes the machine; others read it
// through View. The first error of the log, a snapshot or the machine exits the process (P15).
//
// This package and its subpackages work around these defects of hashicorp/raft v1.8.0:
//
//   - Heartbeats handled outside the main loop can make replicas diverge (raft#695). The transport ignores
//     SetHeartbeatHandler.
//   - Pipelined replication can stall a follower permanently. The transport keeps one RPC in flight.
//   - A snapshot install can repeat forever (raft#697). The log retains far more entries than are ever in
//     flight.
//   - After a failed transfer, a leader can reject all proposals (raft#696). The process then exits.
//   - A snapshot install can leave uncommitted entries in the log, which the node may later replicate as leader.
//     The store implements MonotonicLogStore, so Raft deletes them; Open drops any that a crash left.
//   - A vote is stored in two writes, and a crash between them can give it to a candidate whose log is too
//     short. Package logstore writes the term last (cluster/RAFT.md).
//   - Two snapshots of one index get the same name if they start in the same millisecond. The store delays the
//     second.
//   - Futures have no deadline (raft#498). Replica.await also returns on cancellation and shutdown.
//   - VerifyLeader counts responses to requests sent before the call, and those of learners.
//     Replica.VerifyLeader checks send times and counts voters.
//   - A vote is recorded under the candidate's address, which another node may take over. The transport gives
//     Raft member ids as addresses.
//   - A node refuses to vote for a member whose promotion it has not received, which can prevent any election.
//     The transport disables that check.
//   - A leader keeps sending heartbeats while its main loop or its disk is stuck (raft#503). It gives way (ADR 0086).
//   - A restarted follower receives nothing for up to ten seconds. The transport retries with a short backoff.
//
// One defect remains. When a member's address changes, Raft overwrites its record while updateLastAppended reads
// the id without a lock. The id stays the same, but the race detector reports it.
package cluster

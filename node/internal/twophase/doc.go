// Package twophase is the leader's two-phase commit state machine for one transaction. A Driver consumes events
// (a vote, an acknowledgement, a failed call, an applied command, a timer) and returns effects (call a branch,
// propose a command). It has no goroutines, clock, randomness or I/O; package transactions executes the effects.
//
// The next step depends on the state of the replicated record, so new and resumed transactions run the same code
// (P9):
//
//   - PREPARING: send Prepare to every branch but the application branches. Propose Decide(COMMIT) after the last yes vote, or
//     Decide(ABORT) after a no vote, an abort request or the deadline.
//   - COMMITTING, ABORTING: send Commit or Rollback until every branch acknowledges (P8), then propose Finish.
//   - COMMITTED, ABORTED: done.
package twophase

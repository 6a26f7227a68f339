package branch

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file handles the end of a branch's life. An unprepared branch is simply rolled back. A prepared branch is
// settled, that is, committed or rolled back according to the cluster's decision. A caller settles its own branches,
// except in MySQL. A service leaves that to the database's agent, and polls the database if it needs the outcome for
// callbacks.

// Rollback rolls back a running branch. If that fails, it closes the connection, which has the same effect.
func (b *Branch) Rollback(ctx context.Context) {
	if !b.IsRunning() {
		return
	}

	failed := b.protocol != nil && b.protocol.rollback(ctx) != nil // protocol is nil if Begin failed early
	if b.state != notBegun && !failed {
		b.rolledBack = true
		b.learnParticipant(ctx)

		// Even a failed request can reveal data. For example, a 404 tells the caller that a row does not exist, and the
		// caller may base a write on that. The write would run in a new database transaction, so the isolation level
		// could not prevent a lost update. Report which database was read, so that the caller's library can reject the
		// write (see reads.go). A request that sent only INSERT, UPDATE or DELETE statements has no reads to report,
		// and can safely be repeated.
		if b.Effects.Queried {
			if err := b.reportReads(ctx); err != nil { // a write based on these reads could lose an update
				b.discard = true
				b.scope.Reads.MarkUnknown()
				_ = b.scope.Failures.Fail(wire.RollbackOnly("connection-lost", "the isolation level of the request's reads is unknown", Final(err)))
			}
		}
	}

	b.discard = b.discard || failed
	b.Release()

	if failed { // the reads must be reported even if the connection was lost
		if err := b.reportReadsAfterRelease(ctx); err != nil {
			b.scope.Reads.MarkUnknown()
			_ = b.Fail(&wire.Failure{Kind: wire.ErrConflict, Conflict: wire.ConnectionLost, Name: wire.ConnectionLost, Message: "the isolation level of the request's reads is unknown", Cause: Final(err)})
		}
	}
}

// learnParticipant looks up the participant's name, so that a failure in this database can be attributed to it. In
// PostgreSQL, a pool normally learns the name from its first receipt, so a query is needed only if a request fails
// before then. The query must follow the rollback, because an aborted transaction rejects all queries.
func (b *Branch) learnParticipant(ctx context.Context) {
	f := b.scope.Failures.Failure()
	causedFailure := f != nil && f.Pool == b.Pool && f.At == ""
	rejectedSQL := b.scope.InCaller && b.scope.Failures.InvalidSQL() == b.Pool
	if !causedFailure && !rejectedSQL || b.Pool.ParticipantName() != "" || b.Dialect.selectParticipant == "" {
		return
	}
	if name, _ := first(b.Conn.Query(ctx, b.Dialect.selectParticipant)); wire.ValidParticipant(name) {
		b.Pool.name.Store(&name)
	}
}

// MaySettle reports whether Settle has an effect in this database.
func (b *Branch) MaySettle() bool { return b.protocol.maySettle() }

// Settle commits or rolls back a prepared branch. If it fails or may not, the database's agent settles the branch instead.
func (b *Branch) Settle(ctx context.Context, commit bool) (err error) {
	if b.state != prepared {
		return nil
	}
	b.markCompleted()
	if !b.MaySettle() {
		b.Release()
		return nil
	}

	if err := b.reconnect(ctx); err != nil {
		return err
	}
	defer b.Release()

	err = b.protocol.settle(ctx, commit)
	if state, number := codes(err); commit && (state == stateUndefinedObject || number == numberUnknownXID) {
		// The branch no longer exists, probably because the agent committed it first.
		if outcome, _ := b.protocol.outcome(ctx, b.Conn); outcome == "committed" {
			return nil
		}
	}
	return err
}

// Withdraw rolls back a service's prepared branch if the handler fails after the prepare.
//
// This needs no decision from the cluster, because the receipt was never sent, and the cluster cannot commit the branch
// without it.
func (b *Branch) Withdraw(ctx context.Context) error {
	err := b.Settle(ctx, false)

	// Tell the caller which database was read, as Rollback does. This is required only at isolation levels that prevent
	// lost updates. If the level cannot be determined, report the database anyway, as a precaution.
	if b.reportReadsAfterRelease(ctx) != nil {
		b.scope.Reads.Add([]string{b.receipt.Participant})
	}
	return err
}

// markerLife is how long a branch's marker outlives the request's timeout when a service is polling for the outcome.
// The marker is the only evidence that the branch committed.
const markerLife = time.Minute

// AwaitOutcome polls the database until the branch is settled, or until its commit marker may have been deleted.
func (b *Branch) AwaitOutcome() (committed, known bool) {
	forgotten := time.Now().Add(b.scope.Remaining() + markerLife)
	ctx, cancel := context.WithDeadline(context.Background(), forgotten)
	defer cancel()

	for pause := 10 * time.Millisecond; contexts.Sleep(ctx, pause); pause = min(pause*3/2, time.Second) {
		conn, err := b.connectAgain(ctx)
		if err != nil {
			continue
		}
		outcome, _ := b.protocol.outcome(ctx, conn)
		conn.Release(false)

		switch outcome {
		case "committed":
			return true, true
		case "absent":
			// Old markers are deleted, so a missing marker proves a rollback only if it cannot have been deleted yet.
			return false, time.Now().Before(forgotten)
		case "expired":
			// According to the database's clock, the marker is old enough to have been deleted. This can happen before
			// our own deadline if this machine was suspended.
			return false, false
		}
	}
	return false, false
}

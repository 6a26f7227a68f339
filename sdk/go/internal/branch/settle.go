package branch

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Rollback rolls back a running branch. If that fails, it closes the connection, which has the same effect.
func (b *Branch) Rollback(ctx context.Context) {
	if b.state != running {
		return
	}
	b.state = done

	failed := b.protocol != nil && b.protocol.rollback(ctx) != nil
	if b.begun && !failed {
		b.rolledBack = true
		b.learnParticipant(ctx)
		if b.Queried { // the caller may act on a failed read, such as a 404, but may safely repeat a failed write
			if err := b.reportReads(ctx); err != nil { // a write based on these reads could lose an update
				b.discard = true
				b.scope.Reads.MarkUnknown()
				_ = b.scope.Failures.Fail(wire.RollbackOnly("the isolation level of the request's reads is unknown", Final(err)))
			}
		}
	}

	b.discard = b.discard || failed
	b.Release()

	if failed { // the reads must be reported even if the connection was lost
		if err := b.reportReadsAfterRelease(ctx); err != nil {
			b.scope.Reads.MarkUnknown()
			_ = b.Fail(&wire.Failure{Kind: wire.ErrConflict, Message: "the isolation level of the request's reads is unknown", Cause: Final(err)})
		}
	}
}

// learnParticipant looks up the participant's name if it is needed to report a failure in this database.
func (b *Branch) learnParticipant(ctx context.Context) {
	if f := b.scope.Failures.Failure(); f == nil || f.Pool != b.Pool || f.Participant() != "" || b.Dialect.selectParticipant == "" {
		return
	}
	if name, _ := first(b.Conn.Query(ctx, b.Dialect.selectParticipant)); wire.ValidParticipant(name) {
		b.Pool.name.Store(&name)
	}
}

// Settle commits or rolls back a prepared branch. If it fails, the database's agent settles the branch instead.
func (b *Branch) Settle(ctx context.Context, commit bool) (err error) {
	if b.state != prepared {
		return nil
	}
	b.state = done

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

// Withdraw rolls back a service's prepared branch when its handler turns out to have failed.
func (b *Branch) Withdraw(ctx context.Context) error {
	err := b.Settle(ctx, false)
	if b.reportReadsAfterRelease(ctx) != nil { // assume that the reads were protected, to prevent a lost update
		b.scope.Reads.Add([]string{b.receipt.Participant})
	}
	return err
}

// markerLife is how long past the request's timeout the database keeps a watched branch's commit marker.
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
		case "absent": // this proves a rollback only while the marker cannot have been deleted
			return false, time.Now().Before(forgotten)
		case "expired": // according to the database's clock, which keeps running if this machine is suspended
			return false, false
		}
	}
	return false, false
}

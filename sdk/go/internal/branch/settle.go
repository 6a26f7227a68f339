package branch

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/contexts"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Rollback ends a running branch. If that fails, closing the connection does it.
func (b *Branch) Rollback(ctx context.Context) {
	if b.state != running {
		return
	}
	b.state = done

	failed := b.protocol != nil && b.protocol.rollback(ctx) != nil
	if b.begun && !failed {
		b.rolledBack = true
		b.learnParticipant(ctx)
		if b.Queried { // a 404 is the result of a read too, but a failed write may be repeated
			if err := b.reportReads(ctx); err != nil { // the caller could base a write on it, and lose an update
				b.discard = true
				b.scope.Reads.MarkUnknown()
				_ = b.scope.Failures.Fail(wire.RollbackOnly("the isolation level of the request's reads is unknown", Final(err)))
			}
		}
	}

	b.discard = b.discard || failed
	b.Release()

	if failed { // the reads of a lost connection count too
		if err := b.reportReadsAfterRelease(ctx); err != nil {
			b.scope.Reads.MarkUnknown()
			_ = b.Fail(&wire.Failure{Kind: wire.ErrConflict, Message: "the isolation level of the request's reads is unknown", Cause: Final(err)})
		}
	}
}

// learnParticipant finds the name for the report of a failure.
func (b *Branch) learnParticipant(ctx context.Context) {
	if f := b.scope.Failures.Failure(); f == nil || f.Pool != b.Pool || f.Participant() != "" || b.Dialect.selectParticipant == "" {
		return
	}
	if name, _ := first(b.Conn.Query(ctx, b.Dialect.selectParticipant)); wire.ValidParticipant(name) {
		b.Pool.name.Store(&name)
	}
}

// Settle commits or rolls back a prepared branch. After an error, the agent does it.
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
		// The branch is gone, probably because the agent was faster.
		if outcome, _ := b.protocol.outcome(ctx, b.Conn); outcome == "committed" {
			return nil
		}
	}
	return err
}

// Withdraw rolls back a service's prepared branch, whose request has turned out to have failed.
func (b *Branch) Withdraw(ctx context.Context) error {
	err := b.Settle(ctx, false)
	if b.reportReadsAfterRelease(ctx) != nil { // assume the worst, or the caller could lose an update
		b.scope.Reads.Add([]string{b.receipt.Participant})
	}
	return err
}

// markerLife is for how long after the request's timeout the database keeps the marker of a watched branch.
const markerLife = time.Minute

// AwaitOutcome polls the database for as long as that remembers a commit.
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
		case "absent": // a late answer may also be about a commit whose marker is gone
			return false, time.Now().Before(forgotten)
		case "expired": // by the database's clock, which runs on while this machine is suspended
			return false, false
		}
	}
	return false, false
}

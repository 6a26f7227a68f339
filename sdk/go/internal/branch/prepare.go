package branch

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Preparing is the first phase of two-phase commit: the database stores the branch durably, and keeps its locks until
// the decision arrives. A branch that only read has nothing to commit, so it usually ends at once and produces no
// receipt.

// Prepare prepares the branch, or simply ends it if it has nothing to commit. The statements in the closing argument
// run first, to clean up after the application's local transactions.
func (b *Branch) Prepare(ctx context.Context, closing []string) error {
	needed, err := b.needsPrepare(ctx, stepPrepare)
	if err != nil {
		return err
	}
	if !needed {
		return b.endRead(ctx, closing)
	}

	// If the service will poll this branch for the outcome, the database must keep the marker until the polling ends.
	if b.Call.Watched {
		b.watchedUntil = time.Now().Add(b.scope.Remaining() + markerLife).UnixMilli()
	}

	b.triedToPrepare = true
	if err := b.protocol.prepare(ctx, closing); err != nil {
		return b.explain(err, stepPrepare)
	}
	b.markPrepared()
	return nil
}

// needsPrepare is that of the protocol, but explains its error. Nothing that could end the transaction was sent yet.
func (b *Branch) needsPrepare(ctx context.Context, step step) (bool, error) {
	needed, err := b.protocol.needsPrepare(ctx, step)
	switch {
	case b.isRetryableLoss(err):
		return false, b.Fail(wire.Conflict(wire.ConnectionLost, Final(err)))
	case err != nil:
		return false, b.explain(err, step)
	}
	return needed, nil
}

// isPreparedEvenIfOnlyRead reports whether the branch must be prepared even if it wrote nothing. There are two such
// cases. A service with callbacks learns the outcome by polling a prepared branch. In a serializable run, the database
// must keep tracking the branch's reads until the decision.
func (b *Branch) isPreparedEvenIfOnlyRead() bool { return b.Call.Watched || b.scope.Serializable }

// HasTriedToPrepare reports whether a prepare was sent. It may have succeeded even if it returned an error.
func (b *Branch) HasTriedToPrepare() bool { return b.triedToPrepare }

// Receipt returns the receipt of a branch that is prepared and not yet settled.
func (b *Branch) Receipt() (_ string, ok bool) { return b.receipt.String(), b.state == prepared }

// endRead ends a branch that has nothing to commit.
func (b *Branch) endRead(ctx context.Context, closing []string) error {
	if err := b.protocol.endRead(ctx, closing); err != nil {
		return b.explain(err, stepPrepare)
	}
	b.markCompleted()
	defer b.Release()

	// The database no longer protects this branch's reads against lost updates. Record them, so that a later call
	// cannot write to the same database (see reads.go).
	if err := b.reportReads(ctx); err != nil {
		b.discard = true
		return b.explain(err, stepPrepare)
	}
	return nil
}

package sqlbranch

import (
	"context"
	"reflect"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// MaxLockWait bounds a lock wait, because the databases ignore our priorities (P12).
	MaxLockWait = time.Second
	// IdleGrace is how long after its budget the server ends an idle branch, in case this process hangs.
	IdleGrace = 5 * time.Second
	// RetryHint ends the message of a vote if the same work may succeed a little later.
	RetryHint = "a retry can help"
)

// Decision is the SQL verb that settles a branch.
type Decision string

// The decisions.
const (
	Commit   Decision = "COMMIT"
	Rollback Decision = "ROLLBACK"
)

// On returns the journal's verdict on applying d to the branch ref in entry e.
func (d Decision) On(e resource.JournalEntry, ref resource.Ref) resource.SettleVerdict {
	if d == Commit {
		return e.OnCommit(ref)
	}
	return e.OnRollback(ref)
}

// ManualRollback is the result of a Commit whose branch an operator has rolled back in the database.
var ManualRollback = resource.Settlement{
	Settled: pb.Settled_HEURISTIC_ROLLBACK,
	Message: "the branch was prepared here and then rolled back manually",
}

// Judge returns the result of a decision for an application branch that has ended, given whether it left a marker.
func Judge(commit, marked bool) resource.Settlement {
	switch {
	case commit == marked:
		return resource.Done
	case marked:
		return resource.Settlement{Settled: pb.Settled_HEURISTIC_COMMIT, Message: "the branch's marker shows that it was committed before the rollback arrived"}
	}
	return resource.Settlement{Settled: pb.Settled_HEURISTIC_HAZARD, Message: "the branch is not prepared and has no marker: " +
		"it was rolled back manually, the database lost it in a crash or was restored, or the receipt is not from this database"}
}

// Budget returns the time remaining for a Prepare, at least 1 ms.
func Budget(ctx context.Context) time.Duration {
	if end, ok := ctx.Deadline(); ok {
		return max(time.Until(end), time.Millisecond)
	}
	return fsm.MaxTimeout
}

// BeforeDeadline returns a context that ends early enough for a partial result to reach the caller of ctx.
func BeforeDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, Budget(ctx)*5/6)
}

// LockWait returns how long a branch with this budget may wait for a lock.
func LockWait(budget time.Duration) time.Duration { return min(MaxLockWait, budget/4) }

// RefusePayload is the Work of a store whose application has set none. C is the store's connection type.
func RefusePayload[C any](context.Context, C, participant.Work) ([]byte, error) {
	return nil, abort.Errorf(pb.Reason_UNSUPPORTED, "this participant accepts no payloads: its agent was started without --allow-sql, or its service has not set Options.Work")
}

// The abort messages for a server that accepts no new branches. A drain lasts for seconds, so its vote is a conflict,
// which is retried.
const (
	Closed   = "the server takes no new branches, because 'concordat database remove', 'drain --keep-closed' or 'drain --migration' has closed it"
	Draining = "the database is being drained for maintenance, and takes no new branches for a few seconds"
)

// SameFunc reports whether f is the top-level function g.
func SameFunc[F any](f, g F) bool {
	return reflect.ValueOf(f).Pointer() == reflect.ValueOf(g).Pointer()
}

package concordat

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// InTransaction reports whether ctx belongs to a run that has not ended.
func InTransaction(ctx context.Context) bool {
	return request.InTransaction(ctx)
}

// CurrentID returns the id of the transaction in ctx, or "" outside a run. It works in both callers and services. Log
// it to correlate your logs with 'concordat tx list' and the console.
func CurrentID(ctx context.Context) string {
	if r := request.From(ctx); r != nil {
		return r.ID
	}
	return ""
}

// SetRollbackOnly fails the whole run with [ErrRollbackOnly], regardless of what the handler or function returns.
// Subsequent statements and calls fail too. Use it when the HTTP status does not reflect a failure, as in GraphQL.
//
// It returns [ErrNoTransaction] if there is nothing to roll back: outside a run, or after the response has started.
func SetRollbackOnly(ctx context.Context) error {
	r := request.From(ctx)
	if r == nil {
		return wire.Errorf("wrong-context", "%w: there is no transaction to roll back; check InTransaction before you call SetRollbackOnly", ErrNoTransaction)
	}
	return r.SetRollbackOnly("set-rollback-only", "the application called SetRollbackOnly", nil)
}

// Independent declares that the handler neither reads nor changes data written by the run's other calls, as when each
// call handles a different order item. Each call then becomes a separate branch instead of failing with
// [ErrSecondCall]. A caller that shares a database with a service must call Independent too. To declare a whole route
// independent, use [Route.Independent].
//
// Independent calls block on each other's locks, cannot see each other's writes, and can lose updates. [WithHold]
// avoids these risks.
//
// Independent returns an error if called after the request's first statement, and fails with [ErrRollbackOnly] in a
// serializable transaction. It does nothing outside a run.
func Independent(ctx context.Context) error {
	if r := request.From(ctx); r != nil {
		return r.Branches.Independent()
	}
	return nil
}

// Outside returns a context for work that is not part of the run. Its statements use another connection and commit on
// their own, and its calls carry no transaction header. Wrapped pools always accept this context. It is cancelled when
// ctx is, so add [context.WithoutCancel] for work that outlives the request.
//
// The work cannot see the request's uncommitted rows. If a background job needs those rows, start it from [AfterCommit]
// or from a database-backed job queue. Only the queue survives a crash.
func Outside(ctx context.Context) context.Context { return request.Outside(ctx) }

// AfterCommit registers f to be called once the run has committed. The callback is discarded if an enclosing read-write
// local transaction rolls back. Since ctx is cancelled by the time f runs, f receives an [Outside] context with the
// same values and no deadline. Its statements commit on their own.
//
// Callbacks are best-effort. They run in registration order and at most once, and do not run if the outcome remains
// unknown or the process exits; see [WaitForCallbacks]. If a callback panics, the panic is logged and the remaining
// callbacks are skipped. Put work that must not be lost in a database-backed job queue; see docs/guides/job-queues.md.
//
// In a caller, callbacks run before [Client.Transaction] returns. In a service, they run on a separate goroutine after
// the response. A handler that registers a callback must use a wrapped pool, because the service learns the outcome
// from its database.
//
// Outside a run, AfterCommit calls f immediately, because a context does not identify the enclosing database
// transaction. In code that also serves ordinary requests, call AfterCommit only after the database transaction has
// committed.
func AfterCommit(ctx context.Context, f func(context.Context)) error {
	if r := request.From(ctx); r != nil {
		return r.Effects.AfterCommit(bindCallback(ctx, f))
	}
	bindCallback(ctx, f)()
	return nil
}

// AfterRollback registers f to be called once the run or this request is known to have rolled back. Use it to undo
// changes outside the database, such as a cache entry. If an enclosing local transaction rolls back, f is called even
// when the run commits. The other rules of [AfterCommit] apply.
//
// Register f before making the change, because AfterRollback returns an error if the run has already failed. Each retry
// registers its own callbacks. A service may still be running the previous run's callbacks during the retry.
//
// Outside a run, AfterRollback does nothing, even if a database transaction rolls back later.
func AfterRollback(ctx context.Context, f func(context.Context)) error {
	if r := request.From(ctx); r != nil {
		return r.Effects.AfterRollback(bindCallback(ctx, f))
	}
	return nil
}

// bindCallback gives f a context that it can use after the request has ended.
func bindCallback(ctx context.Context, f func(context.Context)) func() {
	return func() { f(Outside(context.WithoutCancel(ctx))) }
}

// AddBranch adds a payload to the run. The named participant prepares the payload when the run commits. This is how a
// key-value store or TCC service takes part.
//
// Only the function passed to [Client.Transaction] may call it, at most once per participant. It cannot be used for a
// database in which the run already has a branch, or in a serializable transaction.
func AddBranch(ctx context.Context, branch Branch) error {
	r := request.From(ctx)
	if r == nil {
		return wire.Errorf("wrong-context", "%w: a payload needs a transaction function; call AddBranch in the function passed to Client.Transaction, or use Client.Submit", ErrNoTransaction)
	}
	payload, err := json.Marshal(branch.Payload)
	if err != nil {
		return fmt.Errorf("concordat: the payload for %s: %w", branch.Participant, err)
	}
	return r.AddPayload(wire.Payload{Participant: branch.Participant, Payload: payload})
}

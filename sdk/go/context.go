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

// CurrentID returns the id of the transaction that ctx belongs to, in a caller or a service, or "" outside a run.
// Write it to your log, to find the transaction that 'concordat tx list' and the console show.
func CurrentID(ctx context.Context) string {
	if r := request.From(ctx); r != nil {
		return r.ID
	}
	return ""
}

// SetRollbackOnly makes the whole run fail with [ErrRollbackOnly], whatever the handler or function returns. Its further
// statements and calls fail too. Use it for a failure that the status does not show, as in GraphQL.
//
// It returns [ErrNoTransaction] if nothing can be rolled back: outside a run, or after the response has started.
func SetRollbackOnly(ctx context.Context) error {
	r := request.From(ctx)
	if r == nil {
		return fmt.Errorf("%w: there is no transaction to roll back; ask InTransaction before you call SetRollbackOnly", ErrNoTransaction)
	}
	return r.SetRollbackOnly("the application has called SetRollbackOnly", nil)
}

// Independent declares that the handler neither reads nor changes what other calls of the run have written to its
// databases, as with one call for each item of an order. Each call is then a branch of its own, instead of
// [ErrSecondCall]. It returns an error after the request's first statement, and does nothing outside a run.
// A caller that shares a database with a service calls it too. To declare a whole route, use [Route.Independent].
//
// Independent calls do not see each other's writes, wait for each other's locks, and can lose updates. [WithHold] has none
// of these risks. In a serializable transaction, the declaration fails with [ErrRollbackOnly].
func Independent(ctx context.Context) error {
	if r := request.From(ctx); r != nil {
		return r.Branches.Independent()
	}
	return nil
}

// Outside returns a context for work that takes no part in the run: its statements commit by themselves on another
// connection, also on a strict pool, and its calls have no header. It is cancelled with ctx, so use
// [context.WithoutCancel] too for work that outlives the request.
//
// The work cannot see the request's rows before the commit. Start a background job that needs them from [AfterCommit],
// or from a job queue in the database. Only the queue survives a crash.
func Outside(ctx context.Context) context.Context { return request.Outside(ctx) }

// AfterCommit calls f once the run has committed, unless a database transaction that is open now, and not read-only, is
// rolled back. ctx has ended by then, so f gets an [Outside] context with the same values, and without a deadline. Its
// statements commit by themselves, outside the transaction.
//
// Callbacks are best effort. They run in order and at most once, and not at all if the outcome stays unknown or the
// process ends; see [WaitForCallbacks]. Work that must not be lost belongs in a job queue in the database: see
// docs/guides/job-queues.md.
//
// A panic in one is logged, and the remaining ones do not run.
// In a caller, they run before [Client.Transaction] returns. In a service they run after the response, in a goroutine of
// their own. The request must use a wrapped pool, because the service learns the outcome from its database.
//
// Outside a run it calls f immediately, because a context does not tell which database transaction its code belongs
// to. So in code that also serves ordinary requests, call it after that transaction's Commit.
func AfterCommit(ctx context.Context, f func(context.Context)) error {
	if r := request.From(ctx); r != nil {
		return r.Effects.AfterCommit(bindCallback(ctx, f))
	}
	bindCallback(ctx, f)()
	return nil
}

// AfterRollback calls f once the run or this request is known to be rolled back, so that f can undo what the database
// cannot, such as an entry in a cache. If a database transaction that is open now is rolled back, f also runs after the
// run's commit. In all else it is like [AfterCommit].
//
// Call it before the work that f undoes, because it returns an error if the run has failed already. Each run that is
// retried has its own callbacks, and those of a service may run while the retry is in progress.
//
// Outside a run it does nothing, even if a database transaction is rolled back later.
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

// AddBranch adds a payload to the run, for a participant that prepares it when the run commits. It is how a key-value
// store or a TCC service takes part. Only the function of [Client.Transaction] may call it, once for each participant,
// not for a database in which the run has a branch, and not in a serializable transaction.
func AddBranch(ctx context.Context, branch Branch) error {
	r := request.From(ctx)
	if r == nil {
		return fmt.Errorf("%w: a payload needs a transaction function; call AddBranch in the function of Client.Transaction, or use Client.Submit", ErrNoTransaction)
	}
	payload, err := json.Marshal(branch.Payload)
	if err != nil {
		return fmt.Errorf("concordat: the payload for %s: %w", branch.Participant, err)
	}
	return r.AddPayload(wire.Payload{Participant: branch.Participant, Payload: payload})
}

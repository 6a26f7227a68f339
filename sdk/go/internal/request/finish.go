package request

import (
	"cmp"
	"context"
	"fmt"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file ends a request. When the handler or transaction function succeeds, the library first checks that committing
// is safe; for example, all of the request's calls must have finished. It then prepares any holds that the request
// began in other services, followed by the request's own branches. If a check fails, the work is rolled back.

// MaxReceipts is the maximum number of branches in a run.
const MaxReceipts = 64

// Prepare ends the request's work and prepares its branches. After an error, unprepared branches are rolled back.
//
// If the run qualifies for a one-phase commit, Prepare commits instead. That commit may have taken effect even if
// Prepare returns an error, so check Summary.OnePhase first.
func (r *Request) Prepare() error { return r.finish(r.prepare) }

// finish ends a request whose handler or function has succeeded. If the work may commit, finish calls keep, which
// either prepares the branches or leaves them open in a hold. Otherwise it rolls back.
func (r *Request) finish(keep func() error) error {
	// Let statements on other goroutines finish. Turns.End then rejects all further work and acquires the request lock,
	// which guards the branches. Turns.EndTurn releases that lock.
	r.scope.Turns.AwaitStatements()
	r.scope.Turns.End()
	defer r.scope.Turns.EndTurn()

	err := r.check()
	if err == nil {
		err = keep()
	}
	if err != nil {
		r.rollback()
	}

	if f := r.Failures.Failure(); f != nil {
		return f
	}
	return err
}

// check returns why the request must not be prepared, or nil.
func (r *Request) check() error {
	lost := r.Branches.endWork() // not nil if a branch is unusable, for example after losing its connection

	// Check for calls in progress before checking for failures. In the opposite order, a call could fail and finish
	// between the two checks, and neither the call nor its failure would be seen.
	callInProgress := r.Calls.inProgress.Load() > 0
	unnoticed := r.Effects.unnoticedCall() // not nil if a call appeared to fail, but its writes would still commit

	var f *wire.Failure
	earlier := r.Failures.Failure()
	veto := r.Failures.Veto() // a failure that applies only if the application reports success
	switch {
	case earlier != nil:
		return earlier
	case r.Remaining() <= 0:
		return context.DeadlineExceeded
	case r.Context().Err() != nil:
		return r.Context().Err()
	case lost != nil, veto != nil:
		f = cmp.Or(lost, veto)
	case callInProgress: // its receipts would be missing from the commit
		f = wire.RollbackOnly("call-in-progress", "a call is still in progress; wait for all calls before you return", nil)
	case r.Effects.any((*effect).survivesLocalRollback):
		f = wire.RollbackOnly("rollback-around-call", "a local transaction or savepoint was rolled back, but a call or payload inside it would commit; "+
			"return an error, make the call outside that transaction, or declare the transaction ReadOnly", nil)
	case unnoticed != nil:
		f = wire.RollbackOnly("failed-call-wrote", "a call returned an error after its service had succeeded, so its writes would commit; return "+
			"that error instead of continuing or retrying the call", unnoticed)
	case r.config.isHandler() && r.Effects.hasCallbacks() && r.Branches.isEmpty():
		f = wire.RollbackOnly("wrong-context", "a service learns the outcome from its database, but this request did not use a database; AfterCommit and AfterRollback need a "+
			"statement on a wrapped pool", nil)
	default:
		return r.checkBranchCount()
	}
	return r.Failures.FailIfFirst(f)
}

// checkBranchCount ensures that a service's receipts fit in its response header.
func (r *Request) checkBranchCount() error {
	if r.config.inService() && len(r.Effects.Summary().Receipts)+len(r.Branches.list) > MaxReceipts {
		return r.Failures.Fail(wire.RollbackOnly("transaction-too-large", fmt.Sprintf("the request has more than %d branches; merge its calls", MaxReceipts), nil))
	}
	return nil
}

// mayCommitInOnePhase reports whether the caller allows a one-phase commit, and the run consists of a single branch
// with no calls or payloads (rule L16 in docs/design/libraries/caller.md). Summary.Exposed is true if the request has
// made a call. Serializable runs never qualify, because only a prepared branch can be checked for serializability
// across databases.
func (r *Request) mayCommitInOnePhase() bool {
	sum := r.Effects.Summary()
	return r.config.OnePhase && !r.IsSerializable() && len(r.Branches.list) == 1 && !sum.Exposed && len(sum.Payloads) == 0
}

// prepare prepares the holds that the request began in other services, and then the request's own branches.
func (r *Request) prepare() error {
	if r.mayCommitInOnePhase() {
		return r.Branches.commitOnePhase()
	}

	if err := r.Calls.prepareRemoteHolds(); err != nil {
		return err
	}
	if err := r.checkBranchCount(); err != nil { // the holds have just added their receipts
		return err
	}

	// To run its callbacks, a service polls one branch for the outcome. Watched ensures that this branch is prepared
	// and writes a marker, even if it made no changes.
	if r.config.inService() && r.Effects.hasCallbacks() {
		r.Branches.branchToPoll().Call.Watched = true
	}
	if err := r.Branches.prepare(); err != nil {
		return err
	}

	// The deferred triggers of a prepare have a lock timeout that ends with the run, and a handler may have caught it.
	if r.Remaining() <= 0 {
		return context.DeadlineExceeded
	}

	// Guard against a lost update. Suppose that this request called a service to read a row, and then updated the row
	// itself. The database saw two separate transactions, so it could not detect a concurrent change between them. The
	// library runs this check after each call, but must repeat it here: only now do the request's own receipts show
	// which databases it wrote to.
	if f := r.Calls.writeAfterProtectedRead(); f != nil {
		return r.Failures.Fail(f)
	}
	return nil
}

// Rollback ends the request's work, and rolls back the branches that are not prepared.
func (r *Request) Rollback() {
	r.scope.Turns.End()
	defer r.scope.Turns.EndTurn()
	r.rollback()
}

// rollback rolls back the request's unprepared branches, and the holds that it began in other services.
func (r *Request) rollback() {
	r.Branches.rollback()
	hold.DropAll(r.Calls.remotes.Take(), 0)
}

// Settle commits or rolls back the prepared branches. Any that it fails to settle are left to the agents.
func (r *Request) Settle(commit bool) error {
	r.scope.Turns.End()
	defer r.scope.Turns.EndTurn()
	return r.Branches.each(branch.StepTimeout, func(b *localtx.Branch, ctx context.Context) error { return b.Settle(ctx, commit) })
}

// Close cancels the context, rolls back unprepared branches, and returns all connections to their pools. Settle still
// works afterwards, on other connections.
func (r *Request) Close() {
	r.unwatch()
	r.cancel()
	r.scope.Turns.End()
	defer r.scope.Turns.EndTurn()

	r.rollback()
	for _, b := range r.Branches.list {
		b.Release()
	}

	// When a request succeeds, its callbacks are removed from Effects to await the outcome. Any that are still here
	// belong to work that will never commit, so treat the outcome as a rollback.
	if r.config.inService() {
		rolledBack(r.ID, r.Effects.TakeCallbacks())
	}
}

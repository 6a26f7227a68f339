package request

import (
	"cmp"
	"net/http"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// When a handler returns, the library ends the request and describes the result in the signed Concordat-Receipts
// header. There are four possible results:
//
//   - The handler succeeded, and its branches are prepared. The header lists their receipts.
//   - The branches stay open in a hold for the run's next call. They have no receipts yet, so the header lists tickets,
//     which are tokens that identify the holds.
//   - The handler returned an error status, and its writes were rolled back. The header lists no receipts, and the
//     caller may continue without this call.
//   - The whole run has failed, for example after a deadlock. The header reports the failure, so that the caller cannot
//     commit even if the application ignores the response.

// keptCall is the result of a request whose work stays open in a hold.
type keptCall struct {
	tickets  wire.Tickets // the tickets to return to the caller
	readOnly bool         // the request added no writes or callbacks to the hold
	withdraw func()       // removes the request's work from the hold; nil if nothing was held
}

// respond ends a service's request and returns the value of the receipts header. If the handler succeeded but its work
// cannot commit, respond also returns an error, which must be sent instead of the handler's response.
func (in *Incoming) respond(status int) (string, error) {
	r := in.request
	r.Failures.HandlerReturned()

	if !wire.Succeeded(status) {
		in.endFailed(status)
		return in.failedResponse(r.Failures.Failure()), nil
	}

	// Reject new statements, and wait for any that the handler's other goroutines have already started.
	r.scope.Turns.AwaitStatements()

	// Some HTTP clients follow redirects without showing the redirect response to the caller's library, which would
	// then miss our receipts. A caller with such a client sets NoRedirect in its request header, to make the service
	// fail the run instead of redirecting.
	if isRedirect := wire.Moved(status) || status == http.StatusFound || status == http.StatusSeeOther; isRedirect && r.config.Run.NoRedirect {
		r.Failures.ForbidSuccess(wire.RollbackOnly("redirect", "the handler responded with a redirect, which the caller's HTTP client could follow without seeing its receipts. Call the "+
			"final URL, or turn off redirects in that client and add the adapter described in docs/guides/java.md#redirects", nil))
	}

	// If the final checks pass, finish calls the keep function to preserve the work. Normally this means preparing the
	// branches. If the run uses holds, they are left open for the next call instead.
	keep := in.prepareAndWatch
	if r.Calls.sender.Holding {
		keep = in.keepCall
	}
	err := r.finish(func() error {
		in.committedWrite = in.hasCommittedWrite((*localtx.Branch).SeemsToHaveCommittedWrite) // in case of Withdraw
		return keep()
	})
	if err != nil {
		return in.failedResponse(r.Failures.Failure()), err
	}

	sum := r.Effects.Summary()
	hasReceipts := len(sum.Own)+len(sum.Receipts) > 0
	wroteInHold := r.Calls.sender.Holding && !in.kept.readOnly
	in.readOnly = !hasReceipts && !wroteInHold
	in.committedWrite = in.committedWrite && !in.readOnly
	return in.successResponse(), nil
}

// wasReadOnly reports whether respond found that the request had nothing to commit.
//
// This matters when a handler fails but its framework sends status 200 anyway, as gin and Echo can. The caller then
// believes that the work will commit, although it was rolled back. Withdraw must fail the run in that case, unless
// there was nothing to commit.
func (in *Incoming) wasReadOnly() bool { return in.readOnly && in.request.Failures.Failure() == nil }

// prepareHold handles the request that a caller sends at the end of a run to prepare its hold. No handler runs for this
// request. prepareHold prepares the work of all earlier calls, and its return values have the same meaning as
// respond's.
func (in *Incoming) prepareHold() (string, error) {
	r := in.request
	err := r.finish(func() error {
		in.takeOverHold()
		return in.prepareAndWatch()
	})
	if err != nil {
		// Fail the whole run. The caller saw the earlier calls succeed, so it must not continue without their work.
		f := cmp.Or(r.Failures.Failure(), wire.RollbackOnly("hold-not-prepared", "the work of this transaction's calls could not be prepared", err))
		return in.failedResponse(f), f
	}

	// These tickets tell the caller that this hold is prepared, as are any holds in the services that we called.
	in.kept.tickets = r.Calls.remotes.Returned()
	return in.successResponse(), nil
}

// prepareAndWatch prepares the request's branches. If there are AfterCommit or AfterRollback callbacks, it also starts
// a goroutine that polls the database for the outcome and then runs the appropriate callbacks.
func (in *Incoming) prepareAndWatch() error {
	r := in.request
	if err := r.prepare(); err != nil {
		return err
	}
	if callbacks := r.Effects.TakeCallbacks(); len(callbacks) > 0 {
		watch(r.ID, r.Branches.branchToPoll(), callbacks)
	}
	return nil
}

// endFailed ends a request whose handler failed, and rolls back its writes.
func (in *Incoming) endFailed(status int) {
	r := in.request

	// Reject new work. If the handler left statements or calls running on other goroutines, cancel them rather than
	// wait for work that is about to be rolled back.
	stillWorking := r.scope.Turns.StopAdmitting() || r.Calls.inProgress.Load() > 0
	if stillWorking { // do not wait for the handler's goroutines
		r.cancel()
	}

	// Acquire the request lock, which guards the branches. EndTurn releases it.
	r.scope.Turns.End()
	defer r.scope.Turns.EndTurn()

	// Some frameworks send a success status even though the handler failed. Withdraw then needs to know whether the
	// request was read-only (see wasReadOnly). Find out now, because it is impossible to tell after the rollback.
	//
	// The adapters for those frameworks always report such a failure to the library as status 500. Skip the check for
	// any other status, because it can cost a query.
	in.readOnly = status == http.StatusInternalServerError && in.failedBeforeWriting()
	in.committedWrite = in.hasCommittedWrite((*localtx.Branch).HasCommittedWrite)

	// In a hold, undo the writes but keep the database transaction open, because the caller may act on what this call
	// read, for example after a 404. If there is no hold, or if the writes cannot be undone separately, roll back the
	// request's branches.
	if r.Branches.hold == nil || in.keepFailedCall() != nil {
		r.rollback()
	}
}

// failedBeforeWriting reports whether a failed request certainly had nothing to commit: no writes, no callbacks, and no
// calls that wrote. When in doubt, it returns false.
func (in *Incoming) failedBeforeWriting() bool {
	r := in.request
	if r.Failures.Failure() != nil || r.Context().Err() != nil || r.Effects.hasCallbacks() || r.Effects.callsHaveWritten() {
		return false
	}

	return !slices.ContainsFunc(r.Branches.list, func(b *localtx.Branch) bool {
		b.CloseRows()                             // free the connection for the query in MayHaveWritten
		if !b.IsRunning() || b.Call.Lost != nil { // the branch has ended or is unusable, so assume that it wrote
			return true
		}
		wrote, err := b.MayHaveWritten()
		return wrote || err != nil
	})
}

// withdraw rolls back the work that respond prepared or held, and returns a header to replace the one that respond
// returned. f is the failure of the run, or nil if only this call failed.
func (in *Incoming) withdraw(f *wire.Failure) string {
	r := in.request

	// Roll back the prepared branches while holding the request lock. This is safe without a decision from the cluster,
	// because their receipts were never sent.
	r.scope.Turns.End()
	_ = r.Branches.each(branch.StepTimeout, (*localtx.Branch).Withdraw) // if this fails, the agents roll back
	r.scope.Turns.EndTurn()

	// A read-only call stays in its hold. It has nothing to undo, and the caller may rely on what it read.
	if in.kept.withdraw != nil && !in.kept.readOnly {
		in.kept.withdraw()
	}
	return in.failedResponse(f)
}

// successResponse returns the signed header that lists the request's receipts and tickets, including those from its own
// calls. In a serializable run, the header also confirms that the reads will be checked for conflicts.
func (in *Incoming) successResponse() string {
	return in.sign(in.keptResponse())
}

// keptResponse lists the work that the request has prepared, or left in its hold.
func (in *Incoming) keptResponse() wire.Response {
	sum := in.request.Effects.Summary()
	return wire.Response{
		Value:   wire.ReceiptList(slices.Concat(sum.Own, sum.Receipts)),
		Tickets: in.kept.tickets, ReadOnly: in.kept.readOnly,

		Serializable: in.request.confirmsLevel(true),
	}
}

// failedResponse returns the signed header for a request whose writes were rolled back. f is the failure of the run, or
// nil if only this call failed.
func (in *Incoming) failedResponse(f *wire.Failure) string {
	// To prevent lost updates, the caller needs a complete list of the databases that the request read (see sign). The
	// list may be incomplete if a branch ended without reporting its reads. In that case, Reads.Failure is not nil, and
	// the whole run fails.
	if f := cmp.Or(f, in.request.scope.Reads.Failure()); f != nil {
		return in.sign(f.Response())
	}

	response := wire.Response{Value: wire.ReceiptList(nil), Serializable: in.request.confirmsLevel(false)}
	if in.kept.readOnly { // the hold is still open, so the caller needs its ticket despite the error status
		response = in.keptResponse()
	}
	response.Discarded = in.committedWrite
	return in.sign(response)
}

// sign adds the fields that every response carries, and returns the signed header.
func (in *Incoming) sign(response wire.Response) string {
	r := in.request

	// Some isolation levels prevent lost updates, but only if the read and the write are in the same branch. Once the
	// branch that did the reading has ended, it is no longer safe for the run to write to that database. List these
	// databases, so that the caller can reject such writes.
	response.Reads = r.Calls.ProtectedReads()
	response.Omitted = r.Calls.omission()

	// The remaining fields only improve the caller's error messages and reports. For example, Leaf means that the
	// service made no calls and used at most one pool. Suppose that calls to services A and B both open a branch in the
	// same database. Either A and B share that database, or a service that they called uses it. If both responses have
	// Leaf set, the caller can rule out the second explanation.
	response.Unavailable = r.Failures.Unavailable()
	response.Service = in.service
	response.Leaf = len(r.Calls.Log.Calls()) == 0 && !r.Branches.hasUsedSeveralPools()
	return r.config.Incoming.SignResponse(response.String())
}

package request

import (
	"cmp"
	"net/http"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// When a handler returns, the service ends its work and describes the result in the signed Concordat-Receipts header.
// After a success, the header lists the receipts of the prepared branches. If the branches are held open for later
// calls, it lists tickets instead, which are tokens that identify the holds. After an error status, the handler's
// writes are rolled back, and the header says whether only this call or the whole run has failed.

// keptCall is the result of a request whose work stays open in a hold.
type keptCall struct {
	tickets  wire.Tickets
	readOnly bool
	withdraw func() // removes the request's work from the hold; nil if nothing was held
}

// respond ends a service's request and returns the value of the receipts header. If the handler succeeded but its work
// cannot commit, it also returns the error that must replace the response.
func (in *Incoming) respond(status int) (string, error) {
	r := in.request
	r.Failures.HandlerReturned()

	if !wire.Succeeded(status) {
		in.endFailed(status)
		return in.failedResponse(r.Failures.Failure()), nil
	}

	r.scope.Turns.AwaitStatements()

	if isRedirect := wire.Moved(status) || status == http.StatusFound || status == http.StatusSeeOther; isRedirect && r.config.Run.NoRedirect {
		r.Failures.ForbidSuccess(wire.RollbackOnly("the handler has answered with a redirect, which the caller's HTTP client could follow without seeing its receipts. "+
			"Call the final URL, or turn off redirects in that client and add the adapter that docs/guides/java.md#redirects shows", nil))
	}

	keep := in.prepareAndWatch
	if r.Calls.sender.Holding {
		keep = in.keepCall
	}
	if err := r.finish(keep); err != nil {
		return in.failedResponse(r.Failures.Failure()), err
	}

	sum := r.Effects.Summary()
	hasReceipts := len(sum.Own)+len(sum.Receipts) > 0
	wroteInHold := r.Calls.sender.Holding && !in.kept.readOnly
	in.readOnly = !hasReceipts && !wroteInHold
	return in.successResponse(), nil
}

// wasReadOnly reports whether respond found nothing to commit, so that a rollback loses nothing.
//
// After a failed handler, the answer matters only if the framework may still send a successful status. Adapters pass
// status 500 in that case, so respond skips the check for other error statuses.
func (in *Incoming) wasReadOnly() bool { return in.readOnly && in.request.Failures.Failure() == nil }

// prepareHold is like respond, for the caller's final request to prepare a hold. That request runs no handler.
func (in *Incoming) prepareHold() (string, error) {
	r := in.request
	err := r.finish(func() error {
		in.takeOverHold()
		return in.prepareAndWatch()
	})
	if err != nil {
		// Fail the whole run. The caller saw these calls succeed, so it must not continue without their work.
		f := cmp.Or(r.Failures.Failure(), wire.RollbackOnly("the work of this transaction's calls could not be prepared", err))
		return in.failedResponse(f), f
	}

	in.kept.tickets = r.Calls.remotes.Returned()
	return in.successResponse(), nil
}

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
	stillWorking := r.scope.Turns.StopAdmitting() || r.Calls.inProgress.Load() > 0
	if stillWorking { // do not wait for the handler's goroutines
		r.cancel()
	}
	r.scope.Turns.End()
	defer r.scope.Turns.EndTurn()

	in.readOnly = status == http.StatusInternalServerError && in.failedBeforeWriting()

	if r.Branches.hold == nil || in.keepFailedCall() != nil {
		r.rollback()
	}
}

// failedBeforeWriting reports whether a failed request certainly had nothing to commit. Unlike onlyRead, it does not
// fail the run if the connection was lost.
func (in *Incoming) failedBeforeWriting() bool {
	r := in.request
	if r.Failures.Failure() != nil || r.Context().Err() != nil || r.Effects.hasCallbacks() || r.Effects.callsHaveWritten() {
		return false
	}

	return !slices.ContainsFunc(r.Branches.list, func(b *localtx.Branch) bool {
		b.CloseRows()
		if !b.IsRunning() || b.Lost != nil {
			return true
		}
		wrote, err := b.MayHaveWritten()
		return wrote || err != nil
	})
}

// withdraw rolls back the work that respond prepared or held, and returns a header to send in place of respond's. f is
// the failure of the run, or nil if only this call failed.
func (in *Incoming) withdraw(f *wire.Failure) string {
	r := in.request
	r.scope.Turns.End()
	_ = r.Branches.each(branch.StepTimeout, (*localtx.Branch).Withdraw) // if this fails, the agents roll back
	r.scope.Turns.EndTurn()

	if in.kept.withdraw != nil && !in.kept.readOnly {
		in.kept.withdraw()
	}
	return in.failedResponse(f)
}

func (in *Incoming) successResponse() string {
	sum := in.request.Effects.Summary()
	return in.sign(wire.Response{
		Value:   wire.ReceiptList(slices.Concat(sum.Own, sum.Receipts)),
		Tickets: in.kept.tickets, ReadOnly: in.kept.readOnly,

		Serializable: in.request.confirmsLevel(true),
	})
}

// failedResponse returns the header of a request with nothing to commit. f is the failure of the run, or nil.
func (in *Incoming) failedResponse(f *wire.Failure) string {
	switch f := cmp.Or(f, in.request.scope.Reads.Failure()); {
	case f != nil:
		return in.sign(f.Response())
	case in.kept.readOnly:
		return in.successResponse()
	}
	return in.sign(wire.Response{Value: wire.ReceiptList(nil), Serializable: in.request.confirmsLevel(false)})
}

func (in *Incoming) sign(response wire.Response) string {
	r := in.request
	response.Reads = r.Calls.ProtectedReads()
	response.Unavailable = r.Failures.Unavailable()
	response.Service = in.service
	response.Leaf = len(r.Calls.Log.Calls()) == 0 && !r.Branches.hasUsedSeveralPools()
	return r.config.Incoming.SignResponse(response.String())
}

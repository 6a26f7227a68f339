package request

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
)

// HasWrapped says whether this process has wrapped any pool or client.
var HasWrapped atomic.Bool

// Route has the options of a service for one request. A zero field changes nothing.
type Route struct {
	Isolation  string
	MaxTimeout time.Duration
}

// Incoming returns the header for which the request was begun. It is nil in a caller.
func (r *Request) Incoming() *header.Signed { return r.config.Incoming }

// Apply sets the options of a route. Each middleware that the request passes calls it.
func (r *Request) Apply(route Route) error {
	if err := r.RaiseIsolation(route.Isolation); err != nil {
		return err
	}

	return r.change(func() error {
		if deadline := time.Now().Add(route.MaxTimeout); route.MaxTimeout > 0 && deadline.Before(r.deadline) {
			r.deadline = deadline
			timer := time.AfterFunc(route.MaxTimeout, r.cancel)
			context.AfterFunc(r.ctx, func() { timer.Stop() })
		}
		return nil
	})
}

// keptCall is what a request of a holding run has left for its caller.
type keptCall struct {
	tickets  header.Tickets
	readOnly bool
	withdraw func() // undoes its step; nil if it has none
}

// Respond ends the request of a service, and returns the value of the receipts header. If the handler has succeeded but
// its work cannot commit, it also returns the error that must replace the response.
func (r *Request) Respond(status int) (string, error) {
	r.mu.Lock()
	r.handlerWasClean = r.failure == nil
	r.mu.Unlock()

	if !succeeded(status) {
		r.endFailed(status)
		return r.failedResponse(r.Failure()), nil
	}

	r.awaitStatements()

	if isRedirect := moved(status) || status == http.StatusFound || status == http.StatusSeeOther; isRedirect && r.config.Run.NoRedirect {
		r.forbidSuccess(RollbackOnly("the handler has answered with a redirect, which the caller's HTTP client could follow without seeing its receipts. "+
			"Call the final URL, or turn off redirects in that client and add the adapter that its library's README shows", nil))
	}

	keep := r.prepareAndWatch
	if r.holding {
		keep = r.keepCall
	}
	if err := r.finish(keep); err != nil {
		return r.failedResponse(r.Failure()), err
	}

	sum := r.Summary()
	r.readOnly = len(sum.Own)+len(sum.Receipts) == 0 && (!r.holding || r.kept.readOnly)
	return r.successResponse(), nil
}

// WasReadOnly reports whether Respond has found nothing to commit, so that a rollback loses nothing. After a failed
// handler it knows that only for status 500, which stands for an error that the framework may still answer with a success.
func (r *Request) WasReadOnly() bool { return r.readOnly && r.Failure() == nil }

// PrepareHold is like Respond for a request with end=prepare, which has no handler.
func (r *Request) PrepareHold() (string, error) {
	err := r.finish(func() error {
		r.takeOverHold()
		return r.prepareAndWatch()
	})
	if err != nil {
		// The caller has seen the calls succeed, so it cannot go on without them as after a failed call.
		f := cmp.Or(r.Failure(), RollbackOnly("the work of this transaction's calls could not be prepared", err))
		return r.failedResponse(f), f
	}

	r.kept.tickets = r.newTickets
	return r.successResponse(), nil
}

func (r *Request) prepareAndWatch() error {
	if err := r.prepare(); err != nil {
		return err
	}
	if callbacks := r.TakeCallbacks(); len(callbacks) > 0 {
		r.branchToWatch().watch(callbacks)
	}
	return nil
}

// endFailed ends a request whose handler has failed. None of its writes remain.
func (r *Request) endFailed(status int) {
	r.mu.Lock()
	r.ending = true
	stillWorking := r.statements.Load() > 0 || r.calls > 0
	r.mu.Unlock()

	if stillWorking { // do not wait for the handler's goroutines
		r.cancel()
	}
	r.end()
	defer r.endTurn()

	r.readOnly = status == http.StatusInternalServerError && r.failedBeforeWriting()

	if r.hold == nil || r.keepFailedCall() != nil {
		r.rollback()
	}
}

// failedBeforeWriting is like onlyRead for a failed request, whose run may go on even if a connection is lost.
func (r *Request) failedBeforeWriting() bool {
	if r.Failure() != nil || r.ctx.Err() != nil || r.hasCallbacks() || r.callsHaveWritten() {
		return false
	}

	return !slices.ContainsFunc(r.branches, func(b *Branch) bool {
		b.closeRows()
		return b.state != running || b.lost != nil || b.assessCall() != nil || b.mayHaveWritten
	})
}

// Withdraw takes back a successful Respond whose header was not sent, and returns the header of a failed request.
// f may be nil.
func (r *Request) Withdraw(f *Failure) string {
	r.end()
	_ = r.each(stepTimeout, (*Branch).withdraw) // if this fails, the agents roll back
	r.endTurn()

	if r.kept.withdraw != nil && !r.kept.readOnly {
		r.kept.withdraw()
	}
	return r.failedResponse(f)
}

func (r *Request) successResponse() string {
	sum := r.Summary()
	return r.sign(header.Response{Value: header.ReceiptList(slices.Concat(sum.Own, sum.Receipts)), Tickets: r.kept.tickets, ReadOnly: r.kept.readOnly})
}

// failedResponse returns the header of a request with nothing to commit. f is the failure of the run, or nil.
func (r *Request) failedResponse(f *Failure) string {
	switch {
	case f != nil:
		return r.sign(f.response())
	case r.readsUnknown.Load():
		return r.sign(unknownReads().response())
	case r.kept.readOnly:
		return r.successResponse()
	}
	return r.sign(header.Response{Value: header.ReceiptList(nil)})
}

func (r *Request) sign(response header.Response) string {
	response.Reads, response.Unavailable = r.Summary().Reads, r.Unavailable()
	return r.config.Incoming.SignResponse(response.String())
}

// ExpectWork is called before Respond for a request that should have changed something. It reports whether the request
// succeeds although the library has seen no work of it. That may be correct, as when a cache had the answer.
// But in a process that has wrapped nothing, no work can ever take part, so there it vetoes the request.
func (r *Request) ExpectWork(status int) (missing bool) {
	if !succeeded(status) || moved(status) {
		return false
	}
	r.awaitStatements()

	r.mu.Lock()
	defer r.mu.Unlock()

	if r.usedPool || r.sum.Exposed {
		return false
	}
	if HasWrapped.Load() {
		return true
	}
	r.veto = cmp.Or(r.veto, RollbackOnly("this service has wrapped no pool and no client, so the handler's work may have committed already; "+
		"use concordat.WrapDB, concordatpgx.Wrap or concordat.Transport", nil))
	return false
}

package request

// If the caller uses WithHold, a service does not prepare its branches when a handler returns. It keeps them open in a
// hold, so that the run's next call can continue in the same database transactions. The hold records each finished call
// as a step. Instead of receipts, the response carries a ticket, a token that names this step. The caller sends the
// ticket back with its next call, and finally with a request to prepare the hold.
//
// All methods in this file except enterHold require the request lock; see localtx.Turns.

import (
	"context"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
)

// enterHold attaches a new request to its hold, if it needs one. After an error, the handler must not run.
func (in *Incoming) enterHold(holder *hold.Holder) error {
	r := in.request
	admission, f := holder.Admit(r.config.Run)
	if f != nil {
		return r.Failures.Fail(f)
	}
	if admission.SecondCallAdvice != "" {
		r.scope.SecondCallAdvice = admission.SecondCallAdvice
	}
	if !admission.Holding {
		return nil
	}
	r.Calls.sender.Holding = true
	r.Calls.remotes.Inherit(admission.Tickets)

	return r.scope.Turns.InTurn(r.Context(), func() error {
		h, err := holder.Enter(r.config.Run, r.scope.Scope, r.cancel)
		if h == nil {
			return err
		}

		r.Branches.hold = h
		if deadline, ok := h.Deadline(); ok {
			r.deadline.limit(deadline)
		}
		return err
	})
}

// keepCall adds the work of a successful request to its hold.
func (in *Incoming) keepCall() error {
	for _, b := range in.request.Branches.list {
		if err := b.CheckHiddenWrite(); err != nil {
			return err
		}
	}

	readOnly, err := in.onlyRead()
	if err != nil {
		return err
	}
	return in.addStep(readOnly)
}

// keepFailedCall adds a failed request to its hold, without its writes and callbacks. The caller may rely on what the
// request read, for example by sending a POST after a GET returned 404, so both must share a database transaction.
func (in *Incoming) keepFailedCall() error {
	r := in.request
	for _, b := range r.Branches.list {
		b.CloseRows() // may reveal a conflict
	}
	if f := r.Failures.Failure(); f != nil {
		return f
	}
	if err := r.Context().Err(); err != nil {
		return err
	}

	if err := r.Branches.each(branch.StepTimeout, func(b *localtx.Branch, ctx context.Context) error { return b.RollbackCall(ctx) }); err != nil {
		return r.Failures.Fail(branch.LostConnection(branch.Final(err)))
	}

	// If the failed handler called services that wrote, those writes must not commit, so return none of the services'
	// tickets. Even the ticket of a read-only call is unsafe, because preparing with it would include all earlier calls
	// to that service.
	if r.Effects.callsHaveWritten() {
		// Without the tickets, those services' reads cannot be checked for serializability either.
		r.Calls.unconfirmed.Store(true)
		r.Calls.remotes.SetReturned()
		hold.DropAll(r.Calls.remotes.Take(), r.Remaining())
		if f := r.scope.Reads.Failure(); f != nil {
			return r.Failures.Fail(f)
		}
	}

	rolledBack(r.ID, r.Effects.TakeCallbacks())
	r.Effects.forgetCalls()
	return in.addStep(true)
}

// addStep ends the request's use of its hold, and sets the tickets for the response.
func (in *Incoming) addStep(readOnly bool) error {
	r := in.request
	if err := r.Branches.hold.EndCall(); err != nil {
		return err
	}

	work := hold.Work{Callbacks: r.Effects.TakeCallbacks(), Remotes: r.Calls.remotes.Take()}
	own, withdraw := r.Branches.hold.AddStep(work, r.Remaining())
	in.kept = keptCall{tickets: own.With(r.Calls.remotes.Returned()...), readOnly: readOnly, withdraw: withdraw}

	r.Branches.leaveHold()
	return nil
}

// onlyRead reports whether the request has done nothing that a commit would make visible.
func (in *Incoming) onlyRead() (bool, error) {
	r := in.request
	wrote := r.Effects.hasCallbacks()
	for _, b := range r.Branches.list { // check every branch, because each needs the answer for its prepare
		mayHaveWritten, err := b.MayHaveWritten()
		if err != nil {
			return false, r.Failures.Fail(b.Lost)
		}
		wrote = wrote || mayHaveWritten || b.Watched
	}
	return !wrote && !r.Effects.callsHaveWritten(), nil
}

// takeOverHold handles the caller's final request, which asks to prepare the hold. It transfers the work of all earlier
// calls to this request, which then prepares that work as if it were its own.
func (in *Incoming) takeOverHold() {
	r := in.request
	branches, work, done := r.Branches.hold.TakeOver(r.scope)
	r.Branches.leaveHold()

	r.Branches.list = branches
	r.Calls.remotes.SetReturned(done)
	r.Calls.remotes.Add(work.Remotes...)
	r.Effects.inheritCallbacks(work.Callbacks)
}

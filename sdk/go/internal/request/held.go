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

	// Admit decides whether the request runs in a hold. If it declines a hold that the caller asked for, it gives the
	// reason in SecondCallAdvice. Save that reason for the error message, in case the request later fails because the
	// run already has a branch in the same database.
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

	// Make the handler's own calls ask for holds too, and pass on the run's tickets.
	r.Calls.sender.Holding = true
	r.Calls.remotes.Inherit(admission.Tickets)

	// Lock the hold for this request. Enter can return a hold together with an error. The hold is recorded in that case
	// too, so that it is unlocked when the request ends.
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
	// Guard against a lost update. Suppose that an earlier call ran SELECT FOR UPDATE and then rolled back its local
	// transaction, which in PostgreSQL releases the row lock. The row may have changed since, so this call must not
	// write. Writes that are visible in the SQL text have already been rejected. Now ask the database whether one of
	// the application's stored functions wrote anything.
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

// keepFailedCall undoes the writes of a failed request, but keeps its database transactions open in the hold.
//
// For example, a GET returns 404, and the caller reacts with a POST that creates the row. The POST relies on what the
// GET read, and the database can isolate the two requests from concurrent changes only if they share a transaction.
func (in *Incoming) keepFailedCall() error {
	r := in.request
	for _, b := range r.Branches.list {
		b.CloseRows() // reading the rest of an open result may reveal a conflict
	}
	if f := r.Failures.Failure(); f != nil {
		return f
	}
	if err := r.Context().Err(); err != nil {
		return err
	}

	if err := r.Branches.each(branch.StepTimeout, func(b *localtx.Branch, ctx context.Context) error { return b.RollbackCall(ctx) }); err != nil {
		return r.Failures.Fail(branch.LostHold(branch.Final(err)))
	}

	// The handler may have called other services before it failed. If any of them wrote data, those writes must not
	// commit. In that case, omit the tickets of all the called services from our response. Even the ticket of a
	// read-only call is unsafe: it also covers all earlier calls to the same service, and those calls may have written
	// data.
	if r.Effects.callsHaveWritten() {
		// Without their tickets, those services' branches will not be prepared, so their reads cannot be checked for
		// serializability. Our response therefore must not be marked as serializable.
		r.Calls.unconfirmed.Store(true)

		// Clear the tickets, and ask the called services to roll back the holds that this request began. Each service
		// replies with a list of the databases that it read. The library needs these lists to prevent lost updates (see
		// Calls.ProtectedReads), so the run fails if a reply is missing.
		r.Calls.remotes.SetReturned()
		hold.DropAll(r.Calls.remotes.Take(), r.Remaining())
		if f := r.scope.Reads.Failure(); f != nil {
			return r.Failures.Fail(f)
		}
	}

	// Run the request's AfterRollback callbacks, and record the request as a read-only step.
	rolledBack(r.ID, r.Effects.TakeCallbacks())
	r.Effects.forgetCalls()
	return in.addStep(true)
}

// addStep records the request as a step of its hold, and unlocks the hold. The request's callbacks, and the holds that
// it began in other services, stay with the step until the hold ends. The tickets for the response are stored in the
// kept field.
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

	// Do not stop at the first branch that wrote. Each branch remembers the result of MayHaveWritten, and later uses it
	// to decide whether it must be prepared.
	for _, b := range r.Branches.list {
		mayHaveWritten, err := b.MayHaveWritten()
		if err != nil {
			return false, r.Failures.Fail(b.Call.Lost)
		}
		wrote = wrote || mayHaveWritten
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
	r.Calls.remotes.SetReturned(done) // the ticket that tells the caller that this hold is prepared
	r.Calls.remotes.Add(work.Remotes...)
	r.Effects.inheritCallbacks(work.Callbacks)
}

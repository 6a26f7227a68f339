package request

// The request of a service that holds ends as a step of its hold. Except for enterHold, these methods need the request's turn.

import (
	"context"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
)

// enterHold gives a request that has just started its hold, if it needs one. After an error, the handler must not run.
func (in *Incoming) enterHold(holder *hold.Holder) error {
	admission, f := holder.Admit(in.request.config.Run)
	if f != nil {
		return in.request.Failures.Fail(f)
	}
	if admission.SecondCallAdvice != "" {
		in.request.scope.SecondCallAdvice = admission.SecondCallAdvice
	}
	if !admission.Holding {
		return nil
	}
	in.request.Calls.sender.Holding = true
	in.request.Calls.remotes.Inherit(admission.Tickets)

	return in.request.scope.Turns.InTurn(in.request.Context(), func() (err error) {
		if in.request.Branches.hold, err = holder.Enter(in.request.config.Run, in.request.scope.Scope, in.request.cancel); in.request.Branches.hold == nil {
			return err
		}
		if deadline, ok := in.request.Branches.hold.Deadline(); ok {
			in.request.deadline.limit(deadline)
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

// keepFailedCall adds a failed request to its hold, without its writes and callbacks. In "GET gives 404, so POST", the
// caller relies on what the request has read, so that must stay in the same database transaction as the write.
func (in *Incoming) keepFailedCall() error {
	for _, b := range in.request.Branches.list {
		b.CloseRows() // may reveal a conflict
	}
	if f := in.request.Failures.Failure(); f != nil {
		return f
	}
	if err := in.request.Context().Err(); err != nil {
		return err
	}

	if err := in.request.Branches.each(branch.StepTimeout, func(b *localtx.Branch, ctx context.Context) error { return b.RollbackCall(ctx) }); err != nil {
		return in.request.Failures.Fail(branch.LostConnection(branch.Final(err)))
	}

	// A ticket stands for all steps up to its own, so even a read-only one could bring back the writes of an earlier call.
	if in.request.Effects.callsHaveWritten() {
		in.request.Calls.remotes.SetReturned()
		hold.DropAll(in.request.Calls.remotes.Take(), in.request.Remaining())
		if f := in.request.scope.Reads.Failure(); f != nil {
			return in.request.Failures.Fail(f)
		}
	}

	rolledBack(in.request.ID, in.request.Effects.TakeCallbacks())
	in.request.Effects.forgetCalls()
	return in.addStep(true)
}

// addStep ends the request's use of its hold, and sets the tickets for the response.
func (in *Incoming) addStep(readOnly bool) error {
	if err := in.request.Branches.hold.EndCall(); err != nil {
		return err
	}

	work := hold.Work{Callbacks: in.request.Effects.TakeCallbacks(), Remotes: in.request.Calls.remotes.Take()}
	own, withdraw := in.request.Branches.hold.AddStep(work, in.request.Remaining())
	in.kept = keptCall{tickets: own.With(in.request.Calls.remotes.Returned()...), readOnly: readOnly, withdraw: withdraw}

	in.request.Branches.leaveHold()
	return nil
}

// onlyRead reports whether the request has done nothing that a commit would make visible.
func (in *Incoming) onlyRead() (bool, error) {
	wrote := in.request.Effects.hasCallbacks()
	for _, b := range in.request.Branches.list { // all of them, because each needs the answer for its prepare
		mayHaveWritten, err := b.MayHaveWritten()
		if err != nil {
			return false, in.request.Failures.Fail(b.Lost)
		}
		wrote = wrote || mayHaveWritten || b.Watched
	}
	return !wrote && !in.request.Effects.callsHaveWritten(), nil
}

// takeOverHold makes the work of all steps that of the request with end=prepare, which then ends like any other.
func (in *Incoming) takeOverHold() {
	branches, work, done := in.request.Branches.hold.TakeOver(in.request.scope)
	in.request.Branches.leaveHold()

	in.request.Branches.list = branches
	in.request.Calls.remotes.SetReturned(done)
	in.request.Calls.remotes.Add(work.Remotes...)
	in.request.Effects.inheritCallbacks(work.Callbacks)
}

package hold

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A hold records each call that it serves as a step, and returns the step's id to the caller in a token called a
// ticket. The next request presents the last ticket that the caller received, which tells the service which responses
// arrived. For example, if the hold has three steps and a request presents the ticket for step 2, the caller never saw
// step 3 succeed, so that step is rolled back.

func (h *Hold) indexOf(id string) int {
	return slices.IndexFunc(h.steps, func(s step) bool { return s.id == id })
}

// resume locks the hold for a request, and rolls back to the end of the step with the given id.
func (h *Hold) resume(scope *branch.Scope, cancel func(), id string) error {
	if !h.lock(scope.Ctx) {
		if err := scope.Ctx.Err(); err != nil {
			return err
		}
		return scope.Failures.Fail(hasEnded())
	}

	// The caller never saw the later steps succeed, so their work must not commit. Fail if the ticket's own step has
	// already been rolled back, if the hold has ended, or if the rollback fails.
	i := h.indexOf(id)
	if i < 0 || h.ctx.Err() != nil || !h.rewind(i+1) {
		h.unlock()
		return scope.Failures.Fail(hasEnded())
	}
	h.serve(scope, cancel)
	return nil
}

// AddStep records the request as a step. Call it after EndCall. The first step also starts a timer that cancels the
// hold when the remaining time has elapsed.
//
// It returns the step's ticket, and a function that undoes the step, for use if the ticket is never sent. Both are nil
// if there is nothing to hold.
func (h *Hold) AddStep(work Work, remaining time.Duration) (_ wire.Tickets, withdraw func()) {
	if len(h.steps)+len(h.branches)+len(work.Remotes) == 0 {
		return nil, nil
	}

	ticket := h.holder.issue(h)
	h.steps = append(h.steps, step{ticket.Step, work})
	if h.timer == nil {
		h.deadline = time.Now().Add(remaining)
		h.timer = time.AfterFunc(remaining, h.cancel)
	}
	return wire.Tickets{ticket}, func() { h.withdraw(ticket.Step) }
}

// UndoCall rolls back the current request's work. If that fails, it rolls back the whole hold and returns false.
func (h *Hold) UndoCall() bool { return h.rewind(len(h.steps)) }

// UndoAll rolls back the work of all calls.
func (h *Hold) UndoAll() { h.rewind(0) }

// TakeOver empties the hold, and transfers its branches and the work of all steps to the request that will prepare
// them. That request includes the returned ticket in its response, to tell the caller that the hold is prepared.
func (h *Hold) TakeOver(scope *localtx.Scope) (branches []*localtx.Branch, work Work, done wire.Ticket) {
	for _, b := range h.branches {
		b.handOverForPrepare(scope)
		branches = append(branches, b.Branch)
	}

	work = workOf(h.steps)
	h.steps = nil
	h.branches = nil
	return branches, work, wire.Ticket{Name: h.holder.name, State: wire.Done}
}

// rewind rolls back everything after the first n steps. If that fails, it rolls back the whole hold and returns false.
func (h *Hold) rewind(n int) bool {
	ctx, cancel := context.WithTimeout(context.Background(), branch.StepTimeout)
	defer cancel()

	for _, b := range h.branches {
		if b.rewind(ctx, n) != nil {
			h.rewind(0) // always succeeds: if a full rollback fails, the connection is closed instead
			return false
		}
	}
	h.branches = slices.DeleteFunc(h.branches, (*heldBranch).IsDone)

	// Also roll back the holds that the undone steps began in other services, and run their AfterRollback callbacks.
	undone := workOf(h.steps[n:])
	h.steps = h.steps[:n]
	DropAll(undone.Remotes, time.Duration(h.dropWait.Load()))
	h.holder.rolledBack(h.run, undone.Callbacks)
	return true
}

// withdraw undoes a step whose ticket was never sent.
func (h *Hold) withdraw(id string) {
	if !h.lock(h.ctx) {
		return
	}
	defer h.unlock()

	if i := h.indexOf(id); i >= 0 {
		h.rewind(i)
	}
}

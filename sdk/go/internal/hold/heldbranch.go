package hold

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
)

// A held branch is a database transaction that stays open across several calls to a service. Each call borrows the
// branch and sets a savepoint first, so that the call can be undone if it fails or its response is lost.
//
// The hold numbers the calls that it serves, and refers to them as steps. Not every call uses every database, so each
// branch tracks which steps its savepoints belong to. For example, if only steps 0 and 2 use the orders database, that
// branch has two savepoints. Undoing everything after step 0 means rolling back to the second savepoint.

// A heldBranch is a branch that records which calls have used it, so that those calls can be undone.
type heldBranch struct {
	*localtx.Branch
	calls []heldCall // oldest first, and never empty; calls[i] starts at savepoint number i+1
}

// heldCall records one call's use of a held branch. Each call starts with a savepoint that stays open.
type heldCall struct {
	step int // the call's index in Hold.steps

	// The remaining fields are set when the call ends. The branch itself tracks only the current call, so these fields
	// preserve what is needed later, for example to decide whether the branch must be prepared.
	ended bool // the call has finished
	wrote bool // the call may have written or locked rows

	// lostLocks means that the call locked rows, as with SELECT FOR UPDATE, and then released the locks by rolling back
	// its local transaction. The caller may assume that the rows are still locked, although another transaction can now
	// change them. To prevent a lost update, later calls must not write.
	lostLocks bool
}

// setCalls replaces the calls, and updates the branch's fields that are derived from them.
func (b *heldBranch) setCalls(calls []heldCall) {
	b.calls = calls
	b.Depth = len(calls) // one open savepoint per call
	b.HasEarlierCalls = calls[0].ended
	b.LostLocks = slices.ContainsFunc(calls, func(c heldCall) bool { return c.lostLocks })
}

// find returns the hold's branch in p, or nil.
func (h *Hold) find(p *branch.Pool) *heldBranch {
	for _, b := range h.branches {
		if b.Pool.SameAs(p) {
			return b
		}
	}
	return nil
}

// HasBranches reports whether the hold has any branch.
func (h *Hold) HasBranches() bool { return len(h.branches) > 0 }

// HasBranchIn reports whether the hold has a branch in this pool.
func (h *Hold) HasBranchIn(p *branch.Pool) bool { return h.find(p) != nil }

// Borrow lends the hold's branch in p to the request that scope describes, beginning a new branch if necessary.
//
// It can return both a branch and an error, for example if the savepoint cannot be set. The request must then still add
// the branch to its own list, so that the branch is cleaned up when the request ends.
func (h *Hold) Borrow(ctx context.Context, scope *localtx.Scope, p *branch.Pool, options branch.Options) (*localtx.Branch, error) {
	b := h.find(p)
	if b == nil {
		return h.beginBranch(ctx, scope, p, options)
	}

	// Make the branch use this request's context, and report its failures to this request.
	b.PassTo(scope)

	// Refuse the call if an earlier call changed the database session in a way that the library could not undo. This
	// call might otherwise run with another tenant's role or schema.
	if err := b.CheckRestored(); err != nil {
		return nil, err
	}

	// Record the call, and set the savepoint that marks its start.
	h.addCall(b)
	return b.Branch, b.BeginCall()
}

// beginBranch begins the hold's branch in p, with the current request as its first call.
func (h *Hold) beginBranch(ctx context.Context, scope *localtx.Scope, p *branch.Pool, options branch.Options) (*localtx.Branch, error) {
	// A held branch occupies a connection between calls, so each pool limits the number of held branches. The branch
	// calls TakeSlot to wait for a free slot before it takes a connection.
	options.TakeSlot = func(ctx context.Context) (func(), error) { return acquireSlot(ctx, p, h.holder.maxHolds) }
	begun, err := localtx.BeginBranch(ctx, scope, p, options)
	if err != nil {
		return nil, err
	}

	b := &heldBranch{Branch: begun}
	h.branches = append(h.branches, b)
	h.addCall(b)
	return begun, nil
}

// addCall records that the current request is using b. The request is appended to h.steps only when it ends, so its
// step number is the present length of that list.
func (h *Hold) addCall(b *heldBranch) {
	b.setCalls(append(b.calls, heldCall{step: len(h.steps)}))
	h.borrowed = append(h.borrowed, b)
}

// EndCall ends the current call in every branch that it borrowed. It restores the session's settings for the next call,
// and records what this call did.
func (h *Hold) EndCall() error {
	for _, b := range h.borrowed {
		lostLocks, err := b.EndCall()
		if err != nil {
			return err
		}

		b.MarkParked()

		call := &b.calls[len(b.calls)-1]
		call.ended = true
		call.wrote = b.Call.Writes.Wrote
		call.lostLocks = lostLocks
		b.setCalls(b.calls) // recompute the derived fields
	}
	return nil
}

// rewind keeps the work of the hold's first n steps, and rolls back all later calls in this branch.
func (b *heldBranch) rewind(ctx context.Context, n int) error {
	// The index of the first call to undo is also the number of calls to keep.
	kept := slices.IndexFunc(b.calls, func(c heldCall) bool { return c.step >= n })
	switch {
	case kept < 0: // none of the later steps used this branch
		return nil
	case kept == 0 && n > 0 && b.HasEarlierCalls:
		// Every call in this branch must be undone, but the hold continues, and at least one call has returned a
		// result. The run may still rely on that result, so the branch must keep its snapshot. For example:
		//
		//  1. The caller asks service A for an order. A calls this service, which finds no such row.
		//  2. A responds with 404. An error status undoes all of A's work, including its call to this service.
		//  3. The caller sees the 404 and creates the order. That write must use the same snapshot as the lookup.
		//
		// Roll back to the first savepoint instead of ending the transaction. The savepoint stays open, so record an
		// empty placeholder call, because b.calls must have one entry per savepoint.
		b.setCalls([]heldCall{{step: 0, ended: true}})
		return b.RewindCalls(ctx, 1, true)
	case kept == 0: // the hold is ending, or the branch's only call never finished, so the snapshot is not needed
		b.Rollback(ctx)
		return nil
	}

	// Roll back to the savepoint of the first call to undo, and release that savepoint.
	b.setCalls(b.calls[:kept])
	return b.RewindCalls(ctx, kept+1, false)
}

// handOverForPrepare assigns the branch to the caller's final request, which prepares the hold. That request runs no
// statements, so the branch would look read-only and skip the prepare. To prevent that, the branch is marked as having
// written if any of its calls wrote.
func (b *heldBranch) handOverForPrepare(scope *localtx.Scope) {
	b.PassTo(scope)
	for _, call := range b.calls {
		b.Call.Writes.Wrote = b.Call.Writes.Wrote || call.wrote
	}
}

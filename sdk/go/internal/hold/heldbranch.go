package hold

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
)

// A held branch is a database transaction that stays open across several calls to a service. Each call borrows the
// branch and sets a savepoint first, so the call can be undone if it fails or its response is lost. The hold numbers
// its calls, which it records as steps. Not every call uses every database, so each branch tracks which steps its
// savepoints belong to.

// A heldBranch is a branch together with the calls that have used it, so that later calls can be rolled back.
type heldBranch struct {
	*localtx.Branch
	calls []heldCall
}

// heldCall records one call's use of a held branch. Each call starts with a savepoint that stays open.
type heldCall struct {
	step int // the call's index in Hold.steps

	// These are set when the call ends. wrote and watched preserve the branch's Writes.Wrote and Watched, which are
	// reset for each call.
	ended     bool // the call has finished
	wrote     bool // the call may have written or locked rows
	watched   bool // the service needs this branch's outcome for callbacks, so it must be prepared even without writes
	lostLocks bool // a local rollback released row locks on which the caller still relies
}

// setCalls replaces the calls, and updates the branch's fields that are derived from them.
func (b *heldBranch) setCalls(calls []heldCall) {
	b.calls = calls
	b.Depth = len(calls)
	b.HasEarlierCalls = calls[0].ended
	b.LostLocks = slices.ContainsFunc(calls, func(c heldCall) bool { return c.lostLocks })
}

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

// Borrow lends the hold's branch in p to the request, beginning a new branch if necessary. If the returned branch is
// not nil, the request is responsible for it even if there is also an error.
func (h *Hold) Borrow(ctx context.Context, scope *localtx.Scope, p *branch.Pool, options branch.Options) (*localtx.Branch, error) {
	b := h.find(p)
	if b == nil {
		return h.beginBranch(ctx, scope, p, options)
	}

	b.PassTo(scope)
	if err := b.CheckRestored(); err != nil {
		return nil, err
	}
	h.addCall(b)
	return b.Branch, b.BeginCall()
}

func (h *Hold) beginBranch(ctx context.Context, scope *localtx.Scope, p *branch.Pool, options branch.Options) (*localtx.Branch, error) {
	options.TakePlace = func(ctx context.Context) (func(), error) { return acquireSlot(ctx, p, h.holder.maxHolds) }
	begun, err := localtx.BeginBranch(ctx, scope, p, options)
	if err != nil {
		return nil, err
	}

	b := &heldBranch{Branch: begun}
	h.branches = append(h.branches, b)
	h.addCall(b)
	return begun, nil
}

func (h *Hold) addCall(b *heldBranch) {
	b.setCalls(append(b.calls, heldCall{step: len(h.steps)}))
	h.borrowed = append(h.borrowed, b)
}

// EndCall makes the branches that the request has borrowed ready for the next call.
func (h *Hold) EndCall() error {
	for _, b := range h.borrowed {
		lostLocks, err := b.EndCall()
		if err != nil {
			return err
		}

		call := &b.calls[len(b.calls)-1]
		call.ended = true
		call.wrote = b.Writes.Wrote
		call.watched = b.Watched
		call.lostLocks = lostLocks
		b.setCalls(b.calls)
	}
	return nil
}

// rewind rolls back the calls made after the hold's first n steps.
func (b *heldBranch) rewind(ctx context.Context, n int) error {
	kept := slices.IndexFunc(b.calls, func(c heldCall) bool { return c.step >= n })
	switch {
	case kept < 0:
		return nil
	case kept == 0 && n > 0 && b.HasEarlierCalls:
		// Undo the writes, but keep the branch and its snapshot. The service that made the discarded call may have used
		// the result to answer 404, and the caller may act on that answer.
		b.setCalls([]heldCall{{step: 0, ended: true}})
		return b.RewindCalls(ctx, 1, true)
	case kept == 0:
		b.Rollback(ctx)
		return nil
	}

	b.setCalls(b.calls[:kept])
	return b.RewindCalls(ctx, kept+1, false)
}

// handOverForPrepare hands the branch to the request that will prepare it, merging the state of all earlier calls.
func (b *heldBranch) handOverForPrepare(scope *localtx.Scope) {
	b.PassTo(scope)
	for _, call := range b.calls {
		b.Writes.Wrote = b.Writes.Wrote || call.wrote
		b.Watched = b.Watched || call.watched
	}
}

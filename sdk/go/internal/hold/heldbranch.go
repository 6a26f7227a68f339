package hold

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
)

// A heldBranch is a branch that remembers which step each of its calls was.
type heldBranch struct {
	*localtx.Branch
	calls []heldCall
}

// heldCall is the use of a held branch by one call. It begins with a savepoint that stays open.
type heldCall struct {
	step int // its index in the hold

	// These are set when the call ends.
	ended, wrote, watched bool
	lostLocks             bool // it has returned rows that the caller believes to be locked, and nothing protects them
}

// setCalls also tells the branch what it must know about its calls.
func (b *heldBranch) setCalls(calls []heldCall) {
	b.calls = calls
	b.Depth, b.HasEarlierCalls = len(calls), calls[0].ended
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

// Borrow lends the request the hold's branch in p, or else begins one with these options. If it returns a branch, the request
// has that branch even after an error.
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
	options.TakePlace = func(ctx context.Context) (func(), error) { return takePlace(ctx, p, h.holder.maxHolds) }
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
		call.ended, call.wrote, call.watched, call.lostLocks = true, b.Writes.Wrote, b.Watched, lostLocks
		b.setCalls(b.calls)
	}
	return nil
}

// rewind undoes the calls after the first n steps of the hold.
func (b *heldBranch) rewind(ctx context.Context, n int) error {
	kept := slices.IndexFunc(b.calls, func(c heldCall) bool { return c.step >= n })
	switch {
	case kept < 0:
		return nil
	case kept == 0 && n > 0 && b.HasEarlierCalls:
		// The sender of the first call may have passed its reads on in a 404. So the snapshot lasts as long as the hold.
		b.setCalls([]heldCall{{step: 0, ended: true}})
		return b.RewindCalls(ctx, 1, true)
	case kept == 0:
		b.Rollback(ctx)
		return nil
	}

	b.setCalls(b.calls[:kept])
	return b.RewindCalls(ctx, kept+1, false)
}

// joinCalls gives the branch to the request that prepares it, as if that had done the work of all calls.
func (b *heldBranch) joinCalls(scope *localtx.Scope) {
	b.PassTo(scope)
	for _, call := range b.calls {
		b.Writes.Wrote, b.Watched = b.Writes.Wrote || call.wrote, b.Watched || call.watched
	}
}

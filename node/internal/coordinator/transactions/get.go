package transactions

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
)

// getPause is the interval at which Get polls for a pending Begin or Finish.
const getPause = 2 * time.Millisecond

// Get returns the running transaction with the id; Record is nil if there is none. It waits until a pending Begin
// is logged. If all branches have acknowledged, it also waits for the Finish. Otherwise a client could see COMMITTED
// here and then COMMITTING at the next leader.
func (rn *Runner) Get(ctx context.Context, id string) (View, error) {
	t := rn.transaction(id)
	if t == nil {
		return View{}, nil
	}
	for ; rn.State.Ctx.Err() == nil; retry.Sleep(ctx, getPause) {
		rec, results, err := t.state()
		beginFailed := rec == nil && err != nil
		logged := rec != nil && (!rec.State.Finished() || rec.FinishIndex > 0)
		if beginFailed || logged {
			return View{Record: rec, Results: results}, nil
		}
		if ctx.Err() != nil {
			return View{}, ctx.Err()
		}
	}
	return View{}, replicated.NotLeader(rn.State.Replica)
}

// AwaitDecision waits while the id's transaction is undecided, but only until shortly before the deadline of ctx.
func (rn *Runner) AwaitDecision(ctx context.Context, id string) {
	t := rn.transaction(id)
	if t == nil {
		return
	}

	ctx, cancel := rpc.BeforeDeadline(ctx)
	defer cancel()
	select {
	case <-t.decided:
	case <-ctx.Done():
	case <-rn.State.Ctx.Done():
	}
}

// Progress returns the progress of each branch, or nil if the id is not running. RetryAt is relative to now.
func (rn *Runner) Progress(id string) []twophase.Branch {
	t := rn.transaction(id)
	if t == nil {
		return nil
	}
	branches := t.progress()
	for i := range branches {
		if b := &branches[i]; b.RetryAt != 0 {
			b.RetryAt = max(b.RetryAt-rn.State.Now(), 1)
		}
	}
	return branches
}

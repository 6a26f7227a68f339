package sim

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var (
	errCallerDied = errors.New("the caller died before its Submit")
	errOperation  = errors.New("the operation fails after its changes")
)

// submitInteractively executes the payloads of req in open branches and submits their receipts. Some operations
// fail, some are delivered twice, and some callers die.
func (l *load) submitInteractively(ctx context.Context, c *client.Client, t *txn, req *pb.SubmitRequest, random *rand.Rand) (*pb.TransactionResponse, error) {
	dies, idle := random.IntN(10) == 0, interactive.DefaultIdleTimeout
	if dies {
		idle = 300 * time.Millisecond
	}
	tx, err := c.Begin(ctx, client.WithID(req.GetId()), client.WithIdleTimeout(idle))
	if err != nil {
		return nil, err
	}
	if !dies {
		defer func() { _ = tx.Rollback(ctx) }() // also after a commit, where it must change nothing (H6)
	}
	scope, results := interactive.FromContext(tx.Context(ctx)), map[string][]byte{}
	for _, b := range req.GetBranches() {
		if results[b.GetParticipant()], err = l.operate(ctx, scope, b, nil); err != nil {
			return nil, err
		}
		switch delay := upTo(random, 40*time.Millisecond); random.IntN(12) {
		case 0:
			_, _ = l.operate(ctx, scope, b, errOperation)
		case 1: // a duplicate, whose response is dropped
			t.duplicated = true
			l.all.Go(func() {
				_ = sleep(context.Background(), delay)
				_, _ = l.operate(context.Background(), interactive.NewScope(scope.Transaction), b, nil)
			})
		}
		_ = sleep(ctx, upTo(random, 20*time.Millisecond))
	}
	if dies {
		return nil, errCallerDied
	}
	report, _ := scope.End()
	r, err := c.SubmitProto(ctx, &pb.SubmitRequest{Id: req.Id, Wait: req.GetWait(), Receipts: []string{report.String()}})
	t.results = results
	return r, err
}

// operate executes the payload of b in one operation, which then returns end.
func (l *load) operate(ctx context.Context, scope *interactive.Scope, b *pb.Branch, end error) (result []byte, err error) {
	store := l.sim.processes[b.GetParticipant()].store.Load()
	if store == nil {
		return nil, errCrashed
	}
	err = store.kv.Do(interactive.NewContext(ctx, scope), func(tx *kv.Tx) (err error) {
		result, err = kv.Operations(tx, b.GetPayload())
		return errors.Join(err, end)
	})
	return result, err
}

// mayBeLost reports whether t has a reason to abort with LOST although no participant failed (H7).
func (t *txn) mayBeLost() bool {
	return t.duplicated || t.gaveUp || t.ended.Sub(t.began) >= interactive.DefaultIdleTimeout
}

// awaitAbandonedBranches waits for the branches that only a timeout of 10 s ends (H6, H7).
func (sim *simulation) awaitAbandonedBranches() {
	sim.mustPoll(interactive.DefaultIdleTimeout+quiescenceTimeout, "no interactive branch is left", func() bool {
		return !sim.anyStore(func(store *store) bool {
			open, _ := store.server.ListOpen(context.Background(), nil)
			return len(open.GetBranches()) > 0 || slices.ContainsFunc(sim.held(store), func(b participant.PreparedBranch) bool { return b.Interactive })
		})
	})
}

package server

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

const (
	// forgetThreshold is the number of settled branches that starts a round early.
	forgetThreshold = 1000
	// forgetPause is the minimum time between rounds, which would otherwise run continuously under load.
	forgetPause = 200 * time.Millisecond
	// forgetIdlePause follows a round that dropped nothing, as when an old transaction holds the floor back.
	forgetIdlePause = time.Second
	// maxForgetScan is the largest limit passed to Finished. It must be maxBatch times a power of two.
	maxForgetScan = 16 * maxBatch
	// maxForgetBatches limits the batches of a round. It suffices to skip maxForgetScan retained branches.
	maxForgetBatches = 2 * maxForgetScan / maxBatch
)

// journalCleaner keeps the journal from growing.
type journalCleaner struct {
	*Server
	timeout retry.Timeout
}

// forgetLoop drops the branches of finished transactions from the journal until ctx ends (P8).
func (c *journalCleaner) forgetLoop(ctx context.Context) {
	ticker := time.NewTicker(c.cfg.ForgetEvery)
	defer ticker.Stop()
	var below rpc.Attempt // the finishedBelow of the last complete round
	for {
		due := false
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			due = true
			if c.activity.awaitRound(ctx, c.forgetNow) != nil {
				return
			}
		case <-c.forgetNow:
		}
		c.settledSince.Store(0)
		dropped := 0
		more := false
		err := error(nil)
		if latest := *c.fence.finishedBelow.Load(); below.Less(latest) {
			if dropped, more, err = c.forgetBelow(ctx, latest); err == nil && !more {
				below = latest
			}
		}
		// Inquire only if finishedBelow makes little progress: an old transaction holds it back, or no
		// requests arrive.
		if err == nil && (dropped == 0 || due && dropped < maxBatch) {
			var n int
			n, more, err = c.forget(ctx, rpc.Attempt{}, maxForgetScan, c.queryFinished)
			dropped += n
		}
		if err != nil && ctx.Err() == nil {
			c.log.Debug("cannot forget finished branches now, trying again later", "error", err)
		}
		if more {
			wake(c.forgetNow)
		}
		pause := forgetPause
		if dropped == 0 {
			pause = forgetIdlePause
		}
		if retry.Sleep(ctx, min(pause, c.cfg.ForgetEvery)) != nil {
			return
		}
	}
}

// forgetBelow drops finished branches older than below, a limit that leaders send with every Commit and Rollback.
// The limit covers only its own generation: a restored cluster has no record of what followed its backup.
func (c *journalCleaner) forgetBelow(ctx context.Context, below rpc.Attempt) (dropped int, more bool, err error) {
	if below.Generation != c.fence.binding.Load().Generation {
		return 0, false, nil // received before the restore
	}
	return c.forget(ctx, below, maxBatch, func(_ context.Context, refs []resource.Ref) (rpc.Attempt, []resource.Ref, error) {
		return below, slices.DeleteFunc(refs, func(r resource.Ref) bool { return r.Attempt.Generation != below.Generation }), nil
	})
}

// forgetFilter returns the subset of refs that may be forgotten, and the floor to store.
type forgetFilter func(ctx context.Context, refs []resource.Ref) (floor rpc.Attempt, drop []resource.Ref, err error)

// forget runs one round of at most maxForgetBatches batches. It reads finished branches below floor (all, if
// floor is zero) and drops those that filter returns. To get past branches that must stay, it doubles the
// number read, up to scan. more reports that another round should follow.
func (c *journalCleaner) forget(ctx context.Context, floor rpc.Attempt, scan int, filter forgetFilter) (dropped int, more bool, err error) {
	ctx, done := c.timeout.Start(ctx, settleTimeout)
	defer done()

	seen := make(map[resource.Ref]bool)
	for limit, batches := maxBatch, 0; limit <= scan; {
		if batches == maxForgetBatches {
			return dropped, dropped > 0, nil
		}
		refs, err := c.rm.Finished(ctx, limit)
		if err != nil {
			return dropped, false, err
		}
		batch := make([]resource.Ref, 0, maxBatch)
		for _, r := range refs {
			if !seen[r] && (floor.IsZero() || r.Attempt.Less(floor)) && len(batch) < maxBatch {
				batch = append(batch, r)
				seen[r] = true
			}
		}
		switch {
		case len(batch) == 0 && len(refs) < limit:
			return dropped, false, nil
		case len(batch) == 0:
			limit *= 2
			continue
		}
		var drop []resource.Ref
		if floor, drop, err = filter(ctx, batch); err == nil && len(drop) > 0 {
			err = c.fence.forget(ctx, floor, drop)
		}
		if err != nil {
			return dropped, false, err
		}
		c.metrics.forgotten.Add(float64(len(drop)))
		batches++
		dropped += len(drop)
	}
	return dropped, false, nil
}

// wake signals c without blocking.
func wake(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

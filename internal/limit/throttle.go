package limit

import (
	"context"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/concordat-tx/concordat/internal/retry"
)

const (
	// period is the time reserved per unit of work time, so a Throttle is busy for a tenth of the time.
	period = 10
	// burst is how far reservations may extend into the future before work has to wait.
	burst = time.Second
	// maxReserved limits the reservation of work that took long only because the process was paused.
	maxReserved = 5 * time.Second
)

// Throttle runs expensive requests one at a time, and pauses between them so that they use about a tenth of one
// processor. Owners take turns: many requests of one owner delay another owner by one request.
type Throttle struct {
	turn     *semaphore.Weighted // a lock that guards reserved and seen
	reserved time.Time
	seen     uint64 // progress after the latest request
	progress func() uint64
	owners   sync.Map // a lock for each owner; never removed, so owners must be authenticated identities
}

// NewThrottle returns a Throttle. progress counts the server's other work: while it does not change, there are no pauses.
func NewThrottle(progress func() uint64) *Throttle {
	return &Throttle{turn: semaphore.NewWeighted(1), progress: progress}
}

// Do calls work in the owner's turn, or returns the error of ctx. work returns the processor time to charge.
func (t *Throttle) Do(ctx context.Context, owner string, work func() (time.Duration, error)) error {
	own, _ := t.owners.LoadOrStore(owner, semaphore.NewWeighted(1))
	for _, lock := range []*semaphore.Weighted{own.(*semaphore.Weighted), t.turn} {
		if err := lock.Acquire(ctx, 1); err != nil {
			return err
		}
		defer lock.Release(1)
	}
	if now := time.Now(); t.reserved.Before(now) {
		t.reserved = now
	}
	if retry.Sleep(ctx, time.Until(t.reserved)-burst) != nil {
		return ctx.Err()
	}
	cost, err := work()
	if progress := t.progress(); progress != t.seen {
		t.seen = progress
		t.reserved = t.reserved.Add(min(period*cost, maxReserved))
	}
	return err
}

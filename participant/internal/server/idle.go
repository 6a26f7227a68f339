package server

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
)

// The background loops of an agent send its database about twenty statements a second. A server may have hundreds of
// databases, most of them without any transaction, so the loops wait while their database is idle. Then only pingLoop
// runs, and wakes them when it finds a branch.

const (
	// idleAfter is how long a database counts as busy after the last sign of a branch. That covers an election, and one
	// more round of every loop.
	idleAfter = 10 * time.Second
	// turnEvery is how often one of the waiting loops runs a round anyway. A ping does not see everything: for example,
	// a marker may become deletable long after its commit.
	turnEvery = 5 * time.Second
	// When a call about a branch wakes the loops, each waits for a random time between these bounds. If all started at
	// once, they would take the open sessions that the call needs, and open more.
	minStagger, maxStagger = 50 * time.Millisecond, 250 * time.Millisecond
)

// activity knows whether a database is busy or idle, and holds the loops back while it is idle. A nil *activity is
// always busy, and is used for participants without a database.
type activity struct {
	turns chan struct{} // unbuffered, so the waiting loops receive from it in the order of their arrival

	mu        sync.Mutex // guards the fields below
	busyUntil time.Time
	calledAt  time.Time     // see markCalled
	resumed   chan struct{} // closed by the next markBusy; nil if nobody has asked for it
}

// markBusy records a sign of a branch, and wakes the waiting loops.
func (a *activity) markBusy() {
	if a == nil {
		return
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	a.busyUntil = time.Now().Add(idleAfter)
	if a.resumed != nil {
		close(a.resumed)
		a.resumed = nil
	}
}

// markCalled is like markBusy, but also records that the leader has called about a branch.
func (a *activity) markCalled() {
	if a == nil {
		return
	}

	a.mu.Lock()
	a.calledAt = time.Now()
	a.mu.Unlock()
	a.markBusy()
}

// calledWithin reports whether the last markCalled was less than d ago.
func (a *activity) calledWithin(d time.Duration) bool {
	if a == nil {
		return false
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	return time.Since(a.calledAt) < d
}

// stagger delays a loop that has just been woken, if a call has woken it.
func (a *activity) stagger(ctx context.Context) {
	if a.calledWithin(maxStagger) {
		_ = retry.Sleep(ctx, minStagger+rand.N(maxStagger-minStagger))
	}
}

// idle reports whether the database is idle. If so, resumed is closed once it is busy again.
func (a *activity) idle() (resumed <-chan struct{}, idle bool) {
	if a == nil {
		return nil, false
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	if time.Now().Before(a.busyUntil) {
		return nil, false
	}
	if a.resumed == nil {
		a.resumed = make(chan struct{})
	}
	return a.resumed, true
}

// idleWithin reports whether the database will be idle after d, unless there is another sign of a branch.
func (a *activity) idleWithin(d time.Duration) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return time.Until(a.busyUntil) <= d
}

// awaitRound returns when a loop should run its next round: at once if the database is busy, and otherwise when it
// becomes busy, when the loop gets a turn, or when urgent delivers. urgent may be nil. It fails only if ctx ends.
func (a *activity) awaitRound(ctx context.Context, urgent <-chan struct{}) error {
	if resumed, idle := a.idle(); idle {
		select {
		case <-resumed:
			a.stagger(ctx)
		case <-a.turns:
		case <-urgent:
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}

// awaitBusy is like awaitRound, for a loop that has nothing to do in an idle database.
func (a *activity) awaitBusy(ctx context.Context) error {
	if resumed, idle := a.idle(); idle {
		select {
		case <-resumed:
			a.stagger(ctx)
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}

// pause waits between two rounds of a loop: for d, or longer while the database is idle. It fails only if ctx ends.
func (a *activity) pause(ctx context.Context, d time.Duration) error {
	if err := retry.Sleep(ctx, d); err != nil {
		return err
	}
	return a.awaitRound(ctx, nil)
}

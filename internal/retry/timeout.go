package retry

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// This file implements two kinds of adaptive timeout for work that is retried (docs/design/slow-databases.md).

const (
	// MaxTimeout is the upper bound of a Timeout.
	MaxTimeout = 2 * time.Minute
	// firstOvertime is the initial timeout of a call that Overtime keeps running. It is well below MaxTimeout because
	// only one such call runs at a time. A call that hangs on a dead server would otherwise keep calls to its slow
	// successor from getting more time.
	firstOvertime = 15 * time.Second
)

// Timeout is an adaptive timeout for work that is retried until it succeeds. Its value is twice the recent duration of
// the work, so it doubles each time it expires. The zero value is ready, and safe for concurrent use.
type Timeout struct {
	mu    sync.Mutex // guards the fields below
	grown time.Duration
	until time.Time // before this, quick work does not lower grown: slow work may be about to be repeated
}

// Get returns the limit, which is at least base.
func (t *Timeout) Get(base time.Duration) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	return max(base, t.grown)
}

// Observe records how long the work has run, whether it has succeeded or not.
func (t *Timeout) Observe(took time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if now, needed := time.Now(), min(2*took, MaxTimeout); needed >= t.grown || now.After(t.until) {
		t.grown = needed
		t.until = now.Add(needed)
	}
}

// Start is context.WithTimeout with the current limit. Call done once, when the work has returned.
func (t *Timeout) Start(ctx context.Context, base time.Duration) (_ context.Context, done func()) {
	start := time.Now()
	ctx, cancel := context.WithTimeout(ctx, t.Get(base))
	return ctx, func() {
		cancel()
		t.Observe(time.Since(start))
	}
}

// Overtime distinguishes slow work from hung work, without making the caller wait any longer. It lets one call at a
// time keep running after its caller has given up, and records how long the successful ones take. The zero value is
// ready, and safe for concurrent use.
type Overtime struct {
	running atomic.Bool
	limit   Timeout // of the call that goes on

	mu   sync.Mutex // guards took
	took time.Duration
}

// Took returns the duration of the longest successful call since Took was last called, or 0, and resets it.
func (o *Overtime) Took() (took time.Duration) {
	o.mu.Lock()
	defer o.mu.Unlock()
	took = o.took
	o.took = 0
	return took
}

// WithOvertime returns the result of work, or an error when ctx ends. Unless an earlier call is still running, work then keeps
// running until its own limit or the end of lifetime, and its result is dropped. That limit is 15 s at first, and doubles.
func WithOvertime[T any](ctx, lifetime context.Context, o *Overtime, work func(context.Context) (T, error)) (T, error) {
	timed := func(ctx context.Context) (T, error) {
		start := time.Now()
		value, err := work(ctx)
		if err == nil {
			o.mu.Lock()
			defer o.mu.Unlock()
			o.took = max(o.took, time.Since(start))
		}
		return value, err
	}
	if ctx.Err() != nil || !o.running.CompareAndSwap(false, true) {
		return timed(ctx)
	}

	var callersLimit time.Duration
	if deadline, limited := ctx.Deadline(); limited {
		callersLimit = time.Until(deadline)
	}

	var value T
	done := make(chan error, 1)
	go func() {
		ctx, returned := o.limit.Start(lifetime, max(firstOvertime, callersLimit))
		var err error
		value, err = timed(ctx)
		returned()
		o.running.Store(false)
		done <- err
	}()

	select {
	case err := <-done:
		return value, err
	case <-ctx.Done():
		var none T
		return none, ctx.Err()
	}
}

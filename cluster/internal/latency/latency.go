// Package latency tracks whether a repeated operation is slow. Unlike a histogram, it also sees an operation that has not
// returned.
package latency

import (
	"sync"
	"time"
)

// Tracker observes operations that run one at a time. It is safe for concurrent use.
type Tracker struct {
	// Floor is the duration above which an operation is slow.
	Floor time.Duration
	// Memory is how long slow operations are remembered after the last one has ended.
	Memory time.Duration

	mu        sync.Mutex    // guards the fields below
	began     time.Time     // zero unless an operation is running
	streak    time.Duration // the total duration of the slow operations since the last fast one
	lastSlow  time.Duration // the duration of the last slow operation
	slowEnded time.Time     // when that operation ended
}

// Reading is the state of a Tracker. Each field includes the operation that is running.
type Reading struct {
	// Running is the age of the operation that is running, or 0.
	Running time.Duration
	// SlowFor is the total duration of the slow operations since the last fast one.
	SlowFor time.Duration
	// LastSlow is the duration of the last slow operation, even if fast ones have followed, or 0.
	LastSlow time.Duration
}

// Begin records the start of an operation.
func (t *Tracker) Begin() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.began = time.Now()
	if t.began.Sub(t.slowEnded) > t.Memory {
		t.streak = 0
		t.lastSlow = 0
	}
}

// End records the end of the operation that is running, if any.
func (t *Tracker) End() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.began.IsZero() {
		return
	}

	took := time.Since(t.began)
	t.began = time.Time{}
	if took <= t.Floor {
		t.streak = 0
		return
	}
	t.streak += took
	t.lastSlow = took
	t.slowEnded = time.Now()
}

// Read returns the current state.
func (t *Tracker) Read() (r Reading) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if time.Since(t.slowEnded) <= t.Memory {
		r.SlowFor = t.streak
		r.LastSlow = t.lastSlow
	}

	if !t.began.IsZero() {
		r.Running = time.Since(t.began)
	}
	if r.Running > t.Floor {
		r.SlowFor += r.Running
		r.LastSlow = max(r.LastSlow, r.Running)
	}
	return r
}

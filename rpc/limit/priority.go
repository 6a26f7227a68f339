package limit

import (
	"context"
	"sync"
	"time"
)

const (
	// An owner is heavy if it has more than maxLight calls in flight, or HTTP connections.
	maxLight = 128
	// minCalls is how many calls in a window make a light owner active. An occasional caller slows no other.
	minCalls = 10
	// activeFor is how long it stays active. Under attack, it may start no call for several windows.
	activeFor = time.Second
)

// Priority keeps an owner with hundreds of concurrent calls from taking the processors from the others. It slows
// heavy owners only while the process lacks processor time and a light owner is active.
type Priority struct {
	starved func() bool
	heavy   *adaptiveRate

	mu     sync.Mutex // guards the fields below and each usage
	owners map[string]*usage
	start  time.Time // of the window
	active time.Time // when a light owner was last active
}

type usage struct {
	inFlight    int
	calls, peak int // in this window; peak is the maximum of inFlight
}

// NewPriority returns a Priority that slows no call yet.
func NewPriority() *Priority {
	p := &Priority{starved: new(schedStat).starved, owners: map[string]*usage{}}
	p.heavy = newAdaptiveRate(func() bool {
		p.mu.Lock()
		active := time.Since(p.active) < activeFor
		p.mu.Unlock()
		return active && p.starved()
	})
	return p
}

// Do runs call when the owner may, or returns the error of ctx.
func (p *Priority) Do(ctx context.Context, owner string, call func()) error {
	u, heavy := p.enter(owner)
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		u.inFlight--
	}()
	if heavy {
		if err := p.heavy.wait(ctx); err != nil {
			return err
		}
	}
	call()
	return nil
}

func (p *Priority) enter(owner string) (u *usage, heavy bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Since(p.start) >= window {
		p.start = time.Now()
		for owner, u := range p.owners {
			if u.calls >= minCalls && u.peak <= maxLight {
				p.active = p.start
			}
			if *u == (usage{}) {
				delete(p.owners, owner)
			}
			u.calls, u.peak = 0, 0
		}
	}
	if u = p.owners[owner]; u == nil {
		u = &usage{}
		p.owners[owner] = u
	}
	u.inFlight++
	u.calls, u.peak = u.calls+1, max(u.peak, u.inFlight)
	return u, u.inFlight > maxLight && len(p.owners) > 1
}

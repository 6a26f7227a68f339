package caller

import (
	"container/list"
	"context"
	"fmt"
	"log"
	"math"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// A run that finds a connection pool exhausted is rolled back and retried, which adds load to a system that already has
// too much. Once that happens, the client limits the number of concurrent runs with that transaction name, so that the
// excess waits before it takes any locks. See rule L18 in docs/design/libraries/caller.md for the reasons behind each
// adjustment of the limit.

const (
	minLimit        = 4
	window          = 8                      // the number of commits in the moving average of their durations
	minTolerance    = 250 * time.Millisecond // how far that average may exceed its baseline without counting as slow
	maxTolerance    = 500 * time.Millisecond // the same, for transactions that take long
	assumedBaseline = 500 * time.Millisecond // used if a resource is exhausted before the baseline is known
	fastFor         = 2 * time.Second        // how long fast commits count as evidence against congestion
	growthStep      = 2 * time.Second        // n of these after a decrease, the limit has grown by 2ⁿ - 1
	longLeaderWait  = 2 * time.Second        // a longer wait for a leader leaves a backlog
	warningInterval = time.Minute
)

// Submitted transactions share one limit. They use no pool that could report exhaustion, but a long queue at an agent
// makes them time out, and thousands of TLS handshakes would overwhelm the cluster. Their limit is therefore finite from
// the start, and grows back slowly.
const (
	submittedName       = "(submitted)"
	submittedLimit      = 32              // twice the branches that an agent runs at a time by default
	submittedGrowthStep = 7 * time.Second // restores the limit in 34 s
)

// limiter holds the concurrency limits of a client's transaction names. The zero value is ready to use.
type limiter struct {
	mu       sync.Mutex
	limits   map[string]*limit // only for the names that have a run in progress
	rejected int               // the runs that were not admitted, of all names
	warnedAt time.Time
}

// limit is the state of one transaction name.
type limit struct {
	initial     float64 // infinite, except for submitted transactions
	base        float64 // the limit, without its growth since decreasedAt
	decreasedAt time.Time
	resource    string // describes the exhaustion behind the last decrease

	running int
	waiting list.List // the *permit of each waiting run, oldest first

	commits   int           // counted up to window
	average   time.Duration // of the runs that committed
	baseline  time.Duration // the lowest average so far, or 0 while it is unknown
	fastUntil time.Time
}

// A permit allows one run to execute. The run records its result in the permit before releasing it.
type permit struct {
	name      string
	limit     *limit
	granted   chan struct{} // closed when a waiting run may begin
	grantedAt time.Time

	committed bool
	exhausted string // describes the resource that the run found exhausted, if any
}

// acquire returns a permit for a run that has spent leaderWait on finding the leader. If none is free within maxWait or
// before ctx ends, it returns nil and a description of the exhausted resource.
func (ls *limiter) acquire(ctx context.Context, name string, leaderWait, maxWait time.Duration) (_ *permit, resource string) {
	ls.mu.Lock()
	now := time.Now()
	l := ls.limitOf(name)
	if leaderWait > longLeaderWait { // the runs that arrived during the outage must not all begin at once
		l.decrease(minLimit, "the cluster had no responsive leader", now)
	}
	l.grantWaiting(now) // the limit may have grown

	// A transaction inside another one must not wait, because the outer one holds locks, and perhaps the last permit.
	p := &permit{name: name, limit: l}
	if l.hasRoom(now) || request.IsEnclosed(ctx) {
		l.grant(p, now)
		ls.mu.Unlock()
		return p, ""
	}

	p.granted = make(chan struct{})
	place := l.waiting.PushBack(p)
	warning := ls.dueWarning(p, now)
	ls.mu.Unlock()

	if warning != "" {
		log.Print(warning)
	}
	ls.await(ctx, p, maxWait)

	ls.mu.Lock()
	defer ls.mu.Unlock()
	if !p.grantedAt.IsZero() {
		return p, ""
	}

	l.waiting.Remove(place)
	if !canceled(ctx) {
		ls.rejected++
	}
	return nil, l.resource
}

func (ls *limiter) limitOf(name string) *limit {
	if ls.limits == nil {
		ls.limits = map[string]*limit{}
	}
	if ls.limits[name] == nil {
		initial := math.Inf(1)
		if name == submittedName {
			initial = submittedLimit
		}
		ls.limits[name] = &limit{initial: initial, base: initial, resource: "too many submitted transactions were in progress"}
	}
	return ls.limits[name]
}

// dueWarning returns the warning that p has to wait, or "" if the client has logged one recently.
func (ls *limiter) dueWarning(p *permit, now time.Time) string {
	if now.Sub(ls.warnedAt) < warningInterval {
		return ""
	}

	ls.warnedAt = now
	return fmt.Sprintf("concordat: limiting the concurrency of the transaction %s to %d (this client has rejected %d runs so far). The cause: %s; see docs/operate/runbook.md#overload [overloaded]",
		p.name, int(p.limit.value(now)), ls.rejected, p.limit.resource)
}

// await returns when p is granted, maxWait has passed or ctx has ended.
func (ls *limiter) await(ctx context.Context, p *permit, maxWait time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, maxWait)
	defer cancel()

	for {
		select {
		case <-p.granted:
			return
		case <-ctx.Done():
			return
		case <-time.After(growthStep): // the limit grows even if no run arrives or ends
			if over(ctx) { // after a pause of the process, both timers may be due
				return
			}
			ls.mu.Lock()
			p.limit.grantWaiting(time.Now())
			ls.mu.Unlock()
		}
	}
}

// release adjusts the limit to the result of p's run, and lets waiting runs begin.
func (ls *limiter) release(p *permit) {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	l, now := p.limit, time.Now()
	l.adjust(p, now)
	l.running--
	l.grantWaiting(now)
	if l.running == 0 {
		delete(ls.limits, p.name)
	}
}

// value returns the limit. After a decrease, it grows back exponentially. That growth depends only on the time, so
// nothing but a new exhaustion can keep the limit low.
func (l *limit) value(now time.Time) float64 {
	if l.base >= l.initial {
		return l.base
	}

	step := growthStep
	if isSubmitted := l.initial == submittedLimit; isSubmitted {
		step = submittedGrowthStep
	}
	steps := float64(now.Sub(l.decreasedAt)) / float64(step)
	return min(l.base+math.Exp2(steps)-1, l.initial)
}

func (l *limit) hasRoom(now time.Time) bool { return float64(l.running+1) <= l.value(now) }

func (l *limit) grant(p *permit, now time.Time) {
	l.running++
	p.grantedAt = now
}

func (l *limit) grantWaiting(now time.Time) {
	for l.waiting.Len() > 0 && l.hasRoom(now) {
		p := l.waiting.Remove(l.waiting.Front()).(*permit)
		l.grant(p, now)
		close(p.granted)
	}
}

// adjust changes the limit at the end of p's run, which still counts as running.
func (l *limit) adjust(p *permit, now time.Time) {
	if p.exhausted != "" && l.baseline == 0 { // a baseline measured from now on would include the queuing
		l.baseline = assumedBaseline
	}
	if p.committed {
		l.recordCommit(now.Sub(p.grantedAt), now)
	}

	// Fast commits show that the other runs are not queuing for an exhausted resource. It may be the pool of a single
	// tenant.
	switch commitsAreFast := now.Before(l.fastUntil); {
	case p.exhausted != "" && !commitsAreFast:
		l.decrease(min(l.value(now), float64(l.running))-1, p.exhausted, now)
	case p.exhausted == "" && commitsAreFast && l.waiting.Len() > 0:
		l.base++
	}
}

func (l *limit) decrease(to float64, resource string, now time.Time) {
	l.base = max(minLimit, to)
	l.decreasedAt = now
	l.resource = resource
}

// recordCommit updates the moving average of the time that a successful run takes, and decides whether that is fast.
func (l *limit) recordCommit(took time.Duration, now time.Time) {
	l.commits = min(l.commits+1, window)
	l.average += (took - l.average) / time.Duration(l.commits)
	if l.commits == window && (l.baseline == 0 || l.average < l.baseline) {
		l.baseline = l.average
	}

	l.fastUntil = now
	if tolerance := min(max(l.baseline, minTolerance), maxTolerance); l.baseline == 0 || l.average < l.baseline+tolerance {
		l.fastUntil = now.Add(fastFor)
	}
}

package caller

import (
	"cmp"
	"container/list"
	"context"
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
	probeIncrement  = 0.05                   // the increase for each commit while the resource is congested
	window          = 8                      // the number of commits in the moving average of their durations
	minTolerance    = 250 * time.Millisecond // how far that average may exceed its baseline without counting as slow
	maxTolerance    = 500 * time.Millisecond // the same, for transactions that take long
	assumedBaseline = 500 * time.Millisecond // used if a resource is exhausted before the baseline is known
	fastFor         = 2 * time.Second        // how long fast commits count as evidence against congestion
	congestedFor    = 5 * time.Second        // how long the limit grows slowly after a decrease
	stallTimeout    = time.Second            // the limit grows if no run ends for this long
	warningGap      = time.Minute            // the time without waiting runs after which the warning is repeated
	longWait        = 2 * time.Second        // a longer wait for a leader, or a later failure, suggests overload
)

// Submitted transactions share one limit. They use no pool that could report exhaustion, but each needs a connection to
// the cluster, and thousands of TLS handshakes would overwhelm it. Their limit is therefore finite from the start.
const (
	submittedName  = "(submitted)"
	submittedLimit = 256
)

// limiter holds the concurrency limits of a client's transaction names. The zero value is ready to use.
type limiter struct {
	mu       sync.Mutex
	limits   map[string]*limit // only for the names that have a run in progress
	lastWait time.Time
}

// limit is the state of one transaction name.
type limit struct {
	value    float64
	initial  float64 // infinite, except for submitted transactions
	running  int
	waiting  list.List // the *permit of each waiting run, oldest first
	resource string    // describes the exhaustion behind the last decrease

	commits        int           // counted up to window
	average        time.Duration // of the runs that committed
	baseline       time.Duration // the lowest average so far, or 0 while it is unknown
	fastUntil      time.Time
	congestedUntil time.Time
	stallsAt       time.Time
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
	l := ls.limitOf(name)
	if leaderWait > longWait { // the runs that arrived during the outage must not all begin at once
		l.decrease(minLimit, "the cluster had no responsive leader", time.Now())
	}

	// A transaction inside another one must not wait, because the outer one holds locks, and perhaps the last permit.
	p := &permit{name: name, limit: l}
	if l.hasRoom() || request.IsEnclosed(ctx) {
		l.grant(p)
		ls.mu.Unlock()
		return p, ""
	}

	p.granted = make(chan struct{})
	place := l.waiting.PushBack(p)
	resource = l.resource
	startsToLimit := time.Since(ls.lastWait) > warningGap
	ls.lastWait = time.Now()
	ls.mu.Unlock()

	if startsToLimit {
		log.Printf("concordat: limiting the concurrency of the transaction %s, because a resource was exhausted: %s; see docs/operate/runbook.md#overload", name, resource)
	}
	ls.await(ctx, p, maxWait)

	ls.mu.Lock()
	defer ls.mu.Unlock()
	if p.grantedAt.IsZero() {
		l.waiting.Remove(place)
		return nil, l.resource
	}
	return p, ""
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
		ls.limits[name] = &limit{value: initial, initial: initial, resource: "the connections to the cluster"}
	}
	return ls.limits[name]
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
		case <-time.After(stallTimeout):
			if over(ctx) { // after a pause of the process, both timers may be due
				return
			}
			ls.mu.Lock()
			p.limit.growIfStalled(time.Now())
			ls.mu.Unlock()
		}
	}
}

// release adjusts the limit to the result of p's run, and lets waiting runs begin.
func (ls *limiter) release(p *permit) {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	l := p.limit
	l.adjust(p, time.Now())
	l.running--
	l.grantWaiting()
	if l.running == 0 {
		delete(ls.limits, p.name)
	}
}

func (l *limit) hasRoom() bool { return float64(l.running+1) <= l.value }

func (l *limit) grant(p *permit) {
	l.running++
	p.grantedAt = time.Now()
}

func (l *limit) grantWaiting() {
	for l.waiting.Len() > 0 && l.hasRoom() {
		p := l.waiting.Remove(l.waiting.Front()).(*permit)
		l.grant(p)
		close(p.granted)
	}
}

// adjust changes the limit at the end of p's run, which still counts as running.
func (l *limit) adjust(p *permit, now time.Time) {
	l.stallsAt = now.Add(stallTimeout)
	if p.exhausted != "" && l.baseline == 0 { // a baseline measured from now on would include the queuing
		l.baseline = assumedBaseline
	}
	if took := now.Sub(p.grantedAt); p.committed {
		l.recordCommit(took, now)
	} else if isLimited := !math.IsInf(l.value, 1); isLimited && took > longWait {
		p.exhausted = cmp.Or(p.exhausted, l.resource) // the overload continues, but now causes timeouts
	}

	// A full pool would have been reported again by now, but an overloaded cluster only gets slower.
	congestionIsOver := now.After(l.congestedUntil) && p.name != submittedName

	switch commitsAreFast := now.Before(l.fastUntil); {
	case p.exhausted != "" && commitsAreFast:
		// The other runs are not queuing for this resource. It may be the pool of a single tenant.
	case p.exhausted != "":
		l.decrease(min(l.value, float64(l.running))-1, p.exhausted, now)
	case l.value >= l.initial:
		if commitsAreFast && l.waiting.Len() > 0 {
			l.value++
		}
	case commitsAreFast || congestionIsOver:
		l.value++
	case p.committed:
		l.value += probeIncrement
	}
}

func (l *limit) decrease(to float64, resource string, now time.Time) {
	l.value = max(minLimit, to)
	l.congestedUntil = now.Add(congestedFor)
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

// growIfStalled admits more runs if those in progress are stuck. They may be waiting for a hung service, or for
// something that a waiting caller holds.
func (l *limit) growIfStalled(now time.Time) {
	if now.Before(l.stallsAt) {
		return
	}

	l.stallsAt = now.Add(stallTimeout)
	if isSubmitted := l.initial == submittedLimit; isSubmitted {
		l.value += minLimit // they may be stalled by the handshakes of their own new connections
	} else {
		l.value *= 2
	}
	l.grantWaiting()
}

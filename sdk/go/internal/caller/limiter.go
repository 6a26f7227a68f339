package caller

import (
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
	minLimit       = 4
	probeIncrement = 0.05                   // the increase for each commit while the resource is congested
	queuingDelay   = 250 * time.Millisecond // commits that take this much longer than the fastest one are slow
	slowCommit     = time.Second            // commits that take this long are always slow
	fastFor        = 2 * time.Second        // how long fast commits count as evidence against congestion
	congestedFor   = 5 * time.Second        // how long the limit grows slowly after a decrease
	stallTimeout   = time.Second            // the limit doubles if no run ends for this long
	warningGap     = time.Minute            // the time without waiting runs after which the warning is repeated
	slowCluster    = 2 * time.Second        // waiting this long for the cluster counts as exhaustion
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

	fastest, average time.Duration // of the runs that committed
	fastUntil        time.Time
	congestedUntil   time.Time
	stallsAt         time.Time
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
	if leaderWait > slowCluster { // the runs that arrived during the outage must not all begin at once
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
			ls.mu.Lock()
			p.limit.doubleIfStalled(time.Now())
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
	if took := now.Sub(p.grantedAt); p.committed {
		l.recordCommit(took, now)
	} else if p.name == submittedName && took > slowCluster {
		p.exhausted = "the cluster or a participant did not answer in time"
	}

	switch commitsAreFast := now.Before(l.fastUntil); {
	case p.exhausted != "" && commitsAreFast:
		// The other runs are not queuing for this resource. It may be the pool of a single tenant.
	case p.exhausted != "":
		l.decrease(min(l.value, float64(l.running))-1, p.exhausted, now)
	case l.value >= l.initial:
		if commitsAreFast && l.waiting.Len() > 0 {
			l.value++
		}
	case commitsAreFast || now.After(l.congestedUntil):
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
	if isFirst := l.average == 0; isFirst {
		l.fastest, l.average = took, took
	}
	l.fastest = min(l.fastest, took)
	l.average += (took - l.average) / 8

	l.fastUntil = now
	if l.average < min(l.fastest+queuingDelay, slowCommit) {
		l.fastUntil = now.Add(fastFor)
	}
}

// doubleIfStalled admits more runs if those in progress are stuck. They may be waiting for a hung service, or for
// something that a waiting caller holds.
func (l *limit) doubleIfStalled(now time.Time) {
	if !now.Before(l.stallsAt) {
		l.stallsAt = now.Add(stallTimeout)
		l.value = max(l.value, min(2*l.value, l.initial))
		l.grantWaiting()
	}
}

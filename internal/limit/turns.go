package limit

import (
	"container/list"
	"context"
	"sync"
	"time"
)

const (
	// minTurns is how many turns an owner may always have at once.
	minTurns = 16
	// freeCalls is how many calls an owner may always have in flight without waiting.
	freeCalls = 64
	// turnTime ends the turn of a slow call, which waits for something other than this server. So an owner can always
	// start 320 calls a second.
	turnTime = 50 * time.Millisecond
	// The other owners are busy if they have started busyCalls calls in this second or the one before.
	busyCalls = 100
)

// Turns keeps an owner with hundreds of concurrent calls from crowding out the others: a saturated server divides its
// throughput in proportion to the calls in flight. While the other owners are busy, a call needs a turn. An owner does not
// wait while it has at most freeCalls in flight, or as many as the others together. With k times as many, it gets only 1/k of
// that number of turns, because its calls may cost far more than those of the others. The zero value is usable.
type Turns struct {
	mu     sync.Mutex // guards the fields below and each lane
	lanes  map[string]*lane
	all    usage
	second time.Time // when the current one began
}

type usage struct {
	inFlight          int // calls that have a turn or wait for one
	calls, callsEarly int // started in this second, and in the one before
}

type lane struct {
	usage
	waiting list.List // of chan struct{}, closed to grant a turn
}

// Wait returns when the owner may start a call, or with the error of ctx. Calling end ends the turn before turnTime.
func (t *Turns) Wait(ctx context.Context, owner string) (end func(), err error) {
	t.mu.Lock()
	l := t.count(owner)
	if !t.othersBusy(l) {
		t.mu.Unlock()
		return func() {}, nil
	}
	granted := make(chan struct{})
	place := l.waiting.PushBack(granted)
	l.inFlight++
	t.all.inFlight++
	t.grant(l)
	t.mu.Unlock()
	select {
	case <-granted:
		return releaseWithin(turnTime, func() { t.leave(l, place) }), nil
	case <-ctx.Done():
		t.leave(l, place)
		return nil, ctx.Err()
	}
}

// releaseWithin calls release once: after d, or when its result is called.
func releaseWithin(d time.Duration, release func()) (now func()) {
	expiry := time.AfterFunc(d, release)
	return func() {
		if expiry.Stop() {
			release()
		}
	}
}

// count counts a call and returns the lane of its owner.
func (t *Turns) count(owner string) *lane {
	if age := time.Since(t.second); age >= time.Second {
		t.second = time.Now()
		t.all = t.all.next(age)
		for owner, l := range t.lanes {
			if l.usage = l.next(age); l.usage == (usage{}) {
				delete(t.lanes, owner)
			}
		}
	}
	if t.lanes == nil {
		t.lanes = map[string]*lane{}
	}
	l := t.lanes[owner]
	if l == nil {
		l = &lane{}
		t.lanes[owner] = l
	}
	l.calls++
	t.all.calls++
	return l
}

// next returns u for a new second, which begins age after the last one.
func (u usage) next(age time.Duration) usage {
	if age >= 2*time.Second {
		return usage{inFlight: u.inFlight}
	}
	return usage{inFlight: u.inFlight, callsEarly: u.calls}
}

func (t *Turns) othersBusy(l *lane) bool {
	return max(t.all.calls-l.calls, t.all.callsEarly-l.callsEarly) >= busyCalls
}

func (t *Turns) grant(l *lane) {
	free := max(freeCalls, t.all.inFlight-l.inFlight)
	for l.waiting.Len() > 0 && (l.inFlight-l.waiting.Len() < max(minTurns, free*free/l.inFlight) || !t.othersBusy(l)) {
		close(l.waiting.Remove(l.waiting.Front()).(chan struct{}))
	}
}

// leave ends the turn of a call, or its wait.
func (t *Turns) leave(l *lane, place *list.Element) {
	t.mu.Lock()
	defer t.mu.Unlock()
	l.waiting.Remove(place) // no effect if the turn was granted
	l.inFlight--
	t.all.inFlight--
	t.grant(l)
}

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

// Turns keeps an owner with hundreds of concurrent calls from crowding out the others: a saturated server divides
// its throughput in proportion to the calls in flight. While the other owners are busy, a call needs a turn. An owner
// does not wait while it has at most freeCalls in flight, or as many as the others together. With k times as many, it
// gets a kth of that number, because its calls may cost far more than those of the others. The zero value is usable.
type Turns struct {
	mu     sync.Mutex // guards the fields below and each lane
	lanes  map[string]*lane
	all    usage
	second time.Time // when the current one began
}

type usage struct {
	turns, inFlight   int // inFlight includes the calls that wait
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
	case <-ctx.Done():
		t.mu.Lock()
		select {
		case <-granted:
			t.mu.Unlock()
			t.release(l)
		default:
			l.waiting.Remove(place)
			l.inFlight--
			t.all.inFlight--
			t.mu.Unlock()
		}
		return nil, ctx.Err()
	}
	expiry := time.AfterFunc(turnTime, func() { t.release(l) })
	return func() {
		if expiry.Stop() {
			t.release(l)
		}
	}, nil
}

// count counts a call and returns the lane of its owner.
func (t *Turns) count(owner string) *lane {
	if age := time.Since(t.second); age >= time.Second {
		t.second, t.all = time.Now(), t.all.next(age)
		for owner, l := range t.lanes {
			if l.usage = l.next(age); l.usage == (usage{}) { // a lane with waiting calls has turns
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
		return usage{turns: u.turns, inFlight: u.inFlight}
	}
	return usage{turns: u.turns, inFlight: u.inFlight, callsEarly: u.calls}
}

func (t *Turns) othersBusy(l *lane) bool {
	return max(t.all.calls-l.calls, t.all.callsEarly-l.callsEarly) >= busyCalls
}

func (t *Turns) grant(l *lane) {
	free := max(freeCalls, t.all.inFlight-l.inFlight)
	for l.waiting.Len() > 0 && (l.turns < max(minTurns, free*free/l.inFlight) || !t.othersBusy(l)) {
		close(l.waiting.Remove(l.waiting.Front()).(chan struct{}))
		l.turns++
	}
}

func (t *Turns) release(l *lane) {
	t.mu.Lock()
	defer t.mu.Unlock()
	l.turns--
	l.inFlight--
	t.all.inFlight--
	t.grant(l)
}

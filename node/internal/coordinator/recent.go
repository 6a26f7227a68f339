package coordinator

import (
	"maps"
	"slices"
	"sync"
)

// maxRecentCallers is the number of callers whose values a recent keeps.
const maxRecentCallers = 128

// recent keeps the latest values of each caller in bounded memory. A busy caller displaces only its own values. It is
// safe for concurrent use.
type recent[T any] struct {
	perCaller int

	mu      sync.Mutex // guards the fields below
	added   uint64     // the number of calls of add
	callers map[string]*ring[T]
}

// ring holds the values of one caller.
type ring[T any] struct {
	values  []T
	oldest  int    // index in values
	lastAdd uint64 // recent.added at that time
}

func (r *recent[T]) add(caller string, value T) {
	r.mu.Lock()
	defer r.mu.Unlock()

	own := r.callers[caller]
	if own == nil {
		own = r.addCallerLocked(caller)
	}
	r.added++
	own.lastAdd = r.added

	if len(own.values) < r.perCaller {
		own.values = append(own.values, value)
		return
	}
	own.values[own.oldest] = value
	own.oldest = (own.oldest + 1) % r.perCaller
}

// addCallerLocked returns a new ring. To make room, it forgets the caller that has been silent for longest.
func (r *recent[T]) addCallerLocked(caller string) *ring[T] {
	if r.callers == nil {
		r.callers = map[string]*ring[T]{}
	}
	if len(r.callers) == maxRecentCallers {
		earliest := r.added
		for _, other := range r.callers {
			earliest = min(earliest, other.lastAdd)
		}
		maps.DeleteFunc(r.callers, func(_ string, other *ring[T]) bool { return other.lastAdd == earliest })
	}

	r.callers[caller] = &ring[T]{}
	return r.callers[caller]
}

// all returns the values of all callers, in no particular order.
func (r *recent[T]) all() []T {
	r.mu.Lock()
	defer r.mu.Unlock()

	var lists [][]T
	for _, own := range r.callers {
		lists = append(lists, own.values)
	}
	return slices.Concat(lists...)
}

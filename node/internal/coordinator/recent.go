package coordinator

import (
	"maps"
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

// find returns the values that match, but only the newest limit of each caller. match must be fast, because add waits.
func (r *recent[T]) find(limit int, match func(T) bool) (found []T) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, own := range r.callers {
		full := len(found) + limit
		for i := len(own.values) - 1; i >= 0 && len(found) < full; i-- {
			if value := own.values[(own.oldest+i)%len(own.values)]; match(value) {
				found = append(found, value)
			}
		}
	}
	return found
}

// newest returns the newest value of one caller that matches, or the zero value.
func (r *recent[T]) newest(caller string, match func(T) bool) (none T) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if own := r.callers[caller]; own != nil {
		for i := len(own.values) - 1; i >= 0; i-- {
			if value := own.values[(own.oldest+i)%len(own.values)]; match(value) {
				return value
			}
		}
	}
	return none
}

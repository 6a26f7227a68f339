package recent

import (
	"maps"
	"sync"
)

// maxCallers is the number of callers whose values a List keeps.
const maxCallers = 128

// List keeps the latest values of each caller in bounded memory. A busy caller displaces only its own values. It is
// safe for concurrent use.
type List[T any] struct {
	// PerCaller is the number of values kept per caller. Set it before the first Add.
	PerCaller int

	mu      sync.Mutex // guards the fields below
	added   uint64     // the number of calls of Add
	callers map[string]*ring[T]
}

// ring holds the values of one caller.
type ring[T any] struct {
	values  []T
	oldest  int    // index in values
	lastAdd uint64 // List.added at that time
}

// Add appends a value, which may displace the caller's oldest.
func (r *List[T]) Add(caller string, value T) {
	r.mu.Lock()
	defer r.mu.Unlock()

	own := r.callers[caller]
	if own == nil {
		own = r.addCallerLocked(caller)
	}
	r.added++
	own.lastAdd = r.added

	if len(own.values) < r.PerCaller {
		own.values = append(own.values, value)
		return
	}
	own.values[own.oldest] = value
	own.oldest = (own.oldest + 1) % r.PerCaller
}

// addCallerLocked returns a new ring. To make room, it forgets the caller that has been silent for longest.
func (r *List[T]) addCallerLocked(caller string) *ring[T] {
	if r.callers == nil {
		r.callers = map[string]*ring[T]{}
	}
	if len(r.callers) == maxCallers {
		earliest := r.added
		for _, other := range r.callers {
			earliest = min(earliest, other.lastAdd)
		}
		maps.DeleteFunc(r.callers, func(_ string, other *ring[T]) bool { return other.lastAdd == earliest })
	}

	r.callers[caller] = &ring[T]{}
	return r.callers[caller]
}

// Find returns the values that match, but only the newest limit of each caller. match must be fast, because Add waits.
func (r *List[T]) Find(limit int, match func(T) bool) (found []T) {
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

// Newest returns the newest value of one caller that matches, or the zero value.
func (r *List[T]) Newest(caller string, match func(T) bool) (none T) {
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

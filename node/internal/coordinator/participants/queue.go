package participants

import "sync"

// callQueue holds the calls to one participant that wait for a slot.
type callQueue struct {
	mu          sync.Mutex // guards the fields below
	waiting     []*Call
	inFlight    int  // slots in use
	dispatching bool // a goroutine is running dispatch
}

func (q *callQueue) add(calls ...*Call) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.waiting = append(q.waiting, calls...)
}

// dispatch passes waiting calls to send, at most perSlot at a time, while one of the slots is free. Each send takes
// a slot until free is called, and must not keep the slice. Only one goroutine dispatches at a time.
func (q *callQueue) dispatch(slots, perSlot int, send func([]*Call)) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.dispatching {
		return
	}
	q.dispatching = true
	for len(q.waiting) > 0 && q.inFlight < slots {
		calls := q.waiting[:min(len(q.waiting), perSlot)]
		q.waiting = q.waiting[len(calls):]
		q.inFlight++
		q.mu.Unlock()
		send(calls)
		clear(calls) // do not let the backing array keep the transactions alive
		q.mu.Lock()
	}
	q.dispatching = false
}

func (q *callQueue) free() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.inFlight--
}

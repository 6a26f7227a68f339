package twophase

import (
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/fsm"
)

// Attempts makes one leadership's attempts and knows which are open: made or
// resumed, and neither decided nor known never to begin; and which are owed: open, or
// decided and not finished (P8). It may be used concurrently.
type Attempts struct {
	mu         sync.Mutex
	last       fsm.Attempt // the newest made
	begun      fsm.Attempt // the newest of this term known to have begun; sequence 0: none
	open, owed attemptList
}

// attemptList is in ascending order.
type attemptList []fsm.Attempt

func (l *attemptList) remove(a fsm.Attempt) {
	if i, found := slices.BinarySearchFunc(*l, a, fsm.Attempt.Compare); found {
		*l = slices.Delete(*l, i, i+1)
	}
}

// NewAttempts starts with last as the newest attempt ever made in this term,
// and with the unfinished records that it resumes, oldest first.
func NewAttempts(last fsm.Attempt, live []*fsm.Txn) *Attempts {
	a := &Attempts{last: last, begun: fsm.Attempt{Generation: last.Generation, Term: last.Term}}
	for _, t := range live {
		a.owed = append(a.owed, t.Attempt)
		if t.State == fsm.Preparing {
			a.open = append(a.open, t.Attempt)
		}
	}
	return a
}

// Make makes the next attempt and opens it.
func (a *Attempts) Allocate() fsm.Attempt {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.last.Sequence++
	a.open, a.owed = append(a.open, a.last), append(a.owed, a.last)
	return a.last
}

// Begun notes an attempt whose Begin is applied. Decided does so by itself.
func (a *Attempts) Begun(begun fsm.Attempt) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.begun.Less(begun) {
		a.begun = begun
	}
}

// Decided closes an attempt whose decision is applied.
func (a *Attempts) Decided(done fsm.Attempt) {
	a.Begun(done)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.open.remove(done)
}

// Finished ends an attempt that is decided and whose Finish is applied.
func (a *Attempts) Finished(done fsm.Attempt) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.owed.remove(done)
}

// Never ends an attempt that is known never to begin.
func (a *Attempts) Abandon(never fsm.Attempt) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.open.remove(never)
	a.owed.remove(never)
}

// Reclaim ends an attempt that no log holds and never will. The newest is
// taken back, so that refused proposals leave no gaps in what began (P3: dense).
func (a *Attempts) Reclaim(never fsm.Attempt) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.open.remove(never)
	a.owed.remove(never)
	if a.last == never {
		a.last.Sequence--
	}
}

// Floor is the lowest attempt that is open or not made yet, and never more than one
// above the newest begun. So a floor proves to later leaders that the log had the
// Begin of the attempt before it, or of a newer one (P14).
func (a *Attempts) Floor() fsm.Attempt { return a.lowest(&a.open) }

// FinishedBelow is the lowest attempt that is owed or not made yet. Whatever of its
// generation is below it is finished or can never begin, and stays so under every
// leader: a participant may forget what of it has ended there. What began in an older
// generation after the backup that the cluster was restored from is not known.
func (a *Attempts) FinishedBelow() fsm.Attempt { return a.lowest(&a.owed) }

func (a *Attempts) lowest(list *attemptList) fsm.Attempt {
	a.mu.Lock()
	defer a.mu.Unlock()
	lowest, proven := a.last, a.begun
	lowest.Sequence++
	proven.Sequence++
	if len(*list) > 0 {
		lowest = (*list)[0]
	}
	if proven.Less(lowest) {
		return proven
	}
	return lowest
}

// Status reports whether an attempt of this term was made, and whether it is open.
func (a *Attempts) Status(q fsm.Attempt) (made, open bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	_, open = slices.BinarySearchFunc(a.open, q, fsm.Attempt.Compare)
	return q.Compare(a.last) <= 0, open
}

// Last is the newest attempt made.
func (a *Attempts) Last() fsm.Attempt {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.last
}

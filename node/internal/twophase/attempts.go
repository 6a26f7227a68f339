package twophase

import (
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/fsm"
)

// Attempts allocates the attempts of one leadership and tracks them, to compute the floor (P8). It is safe for
// concurrent use.
type Attempts struct {
	mu         sync.Mutex
	last       fsm.Attempt // newest allocated attempt
	begun      fsm.Attempt // newest attempt of this term whose Begin is applied; sequence 0 if none
	open       attemptList // allocated or resumed, and neither decided nor abandoned
	unfinished attemptList // open, or decided and not yet finished
}

// attemptList is a set of attempts that are added in ascending order. It deletes lazily, because closing each gap
// at once would take quadratic time for a large backlog.
type attemptList struct {
	entries []attemptEntry // neither the first nor the last one is removed
	size    int            // entries that are not removed
}

type attemptEntry struct {
	fsm.Attempt
	removed bool
}

func (l *attemptList) add(a fsm.Attempt) {
	l.entries = append(l.entries, attemptEntry{Attempt: a})
	l.size++
}

func (l *attemptList) find(a fsm.Attempt) (i int, found bool) {
	i, found = slices.BinarySearchFunc(l.entries, a, attemptEntry.Compare)
	return i, found && !l.entries[i].removed
}

func (l *attemptList) remove(a fsm.Attempt) {
	i, found := l.find(a)
	if !found {
		return
	}
	l.entries[i].removed = true
	if l.size--; l.size <= len(l.entries)/2 {
		l.entries = slices.DeleteFunc(l.entries, func(e attemptEntry) bool { return e.removed })
		return
	}
	for l.entries[0].removed {
		l.entries = l.entries[1:]
	}
	for l.entries[len(l.entries)-1].removed {
		l.entries = l.entries[:len(l.entries)-1]
	}
}

// NewAttempts returns an Attempts that allocates after last, the newest attempt of this term. begun is the sequence of
// the newest one whose Begin is applied. live holds the unfinished records that the leader resumes, oldest first.
func NewAttempts(last fsm.Attempt, begun uint64, live []*fsm.Txn) *Attempts {
	a := &Attempts{last: last, begun: fsm.Attempt{Generation: last.Generation, Term: last.Term, Sequence: begun}}
	for _, t := range live {
		a.unfinished.add(t.Attempt)
		if t.State == fsm.Preparing {
			a.open.add(t.Attempt)
		}
	}
	return a
}

// Allocate returns the next attempt and marks it open.
func (a *Attempts) Allocate() fsm.Attempt {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.last.Sequence++
	a.open.add(a.last)
	a.unfinished.add(a.last)
	return a.last
}

// Decided records that an attempt's decision is applied, which implies that its Begin is too.
func (a *Attempts) Decided(done fsm.Attempt) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.open.remove(done)
	if a.begun.Less(done) {
		a.begun = done
	}
}

// Finished records that a decided attempt's Finish is applied.
func (a *Attempts) Finished(done fsm.Attempt) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.unfinished.remove(done)
}

// Abandon drops an attempt that can never begin, or that a restart has replaced.
func (a *Attempts) Abandon(attempt fsm.Attempt) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.open.remove(attempt)
	a.unfinished.remove(attempt)
}

// Reclaim drops an attempt that reached neither a log nor a participant. If it is the newest, its number is
// reused, so that rejected proposals leave no gaps in the sequence (P3).
func (a *Attempts) Reclaim(attempt fsm.Attempt) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.open.remove(attempt)
	a.unfinished.remove(attempt)
	if a.last == attempt {
		a.last.Sequence--
	}
}

// Floor returns the lowest attempt that is open or not yet allocated, but at most one above the newest begun
// attempt. So if a participant reports floor 8, the log once held the Begin of attempt 7 or later. A leader whose
// log lacks it has lost history (P14).
func (a *Attempts) Floor() fsm.Attempt { return a.lowest(&a.open) }

// FinishedBelow is like Floor, but for unfinished attempts. Every lower attempt of the same generation is
// finished or can never begin, under any future leader, so participants may forget its settled branches. This
// does not hold for older generations, whose history may be partly lost.
func (a *Attempts) FinishedBelow() fsm.Attempt { return a.lowest(&a.unfinished) }

func (a *Attempts) lowest(list *attemptList) fsm.Attempt {
	a.mu.Lock()
	defer a.mu.Unlock()
	lowest := a.last
	proven := a.begun
	lowest.Sequence++
	proven.Sequence++
	if list.size > 0 {
		lowest = list.entries[0].Attempt
	}
	if proven.Less(lowest) {
		return proven
	}
	return lowest
}

// Last returns the newest allocated attempt.
func (a *Attempts) Last() fsm.Attempt {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.last
}

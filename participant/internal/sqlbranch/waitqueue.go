package sqlbranch

import (
	"cmp"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/participant"
)

// Load shedding starts when the head of the queue has waited 1/shedDivisor of its budget. A waiting branch is
// rejected when only 1/reserveDivisor of its budget remains.
const shedDivisor, reserveDivisor = 8, 2

// waiter is a queued branch.
type waiter struct {
	participant.Work
	overdue    time.Time  // load shedding starts if it heads the queue after this time
	admissions uint64     // of the Limiter when it was queued
	admitted   chan error // receives nil on admission, or the reason for rejection
}

// restarted reports whether this is a retry, which keeps the priority of the first attempt.
func (w *waiter) restarted() bool { return w.Priority != w.Attempt }

// hash is a pseudo-random number on which all agents agree (Fibonacci hashing).
func (w *waiter) hash() uint64 { return w.Attempt.Sequence * 0x9E3779B97F4A7C15 }

// waitQueue is sorted by priority, so that the agents of different databases admit the same transactions first (P12).
type waitQueue []*waiter

func (q *waitQueue) insert(w *waiter) {
	at, _ := slices.BinarySearchFunc(*q, w, func(a, b *waiter) int {
		return cmp.Or(a.Priority.Compare(b.Priority), a.Attempt.Compare(b.Attempt))
	})
	*q = slices.Insert(*q, at, w)
}

// remove dequeues a waiter and sends it its result.
func (q *waitQueue) remove(at int, result error) {
	(*q)[at].admitted <- result
	*q = slices.Delete(*q, at, at+1)
}

// isOverdue reports whether the head has waited long enough to start load shedding.
func (q waitQueue) isOverdue() bool { return len(q) > 0 && time.Now().After(q[0].overdue) }

// shed rejects one waiter, sparing restarted transactions if it can. It chooses by hash, so that all agents reject the
// same transactions. If two agents at twice their capacity chose independently, a quarter would commit instead of half.
func (q *waitQueue) shed() {
	victim := slices.MinFunc(*q, func(a, b *waiter) int {
		switch {
		case a.restarted() == b.restarted():
			return cmp.Compare(a.hash(), b.hash())
		case a.restarted():
			return 1
		}
		return -1
	})
	q.remove(slices.Index(*q, victim), errContended)
}

package sqlbranch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// The limit grows by one after growAfter*limit consecutive branches without a conflict.
	growAfter = 8
	// Load shedding starts when the head of the queue has waited 1/shedDivisor of its budget. A waiting branch is
	// rejected when only 1/reserveDivisor of its budget remains.
	shedDivisor, reserveDivisor = 8, 2
	// recountAfter is how long branches wait at the PreparedLimit before Recount is called.
	recountAfter = 100 * time.Millisecond
)

// errCapacity means that a branch was not executed because too many branches are prepared, and none was settled
// while it waited.
var errCapacity = errors.New("too many branches are prepared in the database")

// errContended means that a branch was not executed because other branches held all slots for too long.
var errContended = errors.New("timed out waiting for other transactions to release their locks or connections")

// Limiter limits how many branches execute concurrently. Branches can deadlock across databases, and only the
// lock timeout resolves that (P12), so high concurrency lowers throughput on hot rows. A conflict therefore
// halves the limit, and a run without conflicts raises it by one. Waiting branches are admitted by priority, so
// that the agents of different databases admit the same transactions first.
//
// Admission also pauses at the PreparedLimit and while settlements back up: clients that wait only for the
// decision could otherwise submit faster than the database commits. Settlements never wait for the Limiter.
type Limiter struct {
	maxActive, settlers int
	prepared            PreparedLimit

	mu         sync.Mutex // guards the fields below
	limit      int
	active     int
	streak     int // consecutive branches without a conflict at this limit
	waiting    []*waiter
	admissions uint64 // since the start
	settling   int    // queued or in flight
	recounting bool   // a recount is scheduled
}

// PreparedLimit bounds the number of prepared, unsettled branches of this process.
type PreparedLimit struct {
	Max     int        // 0 means no limit
	Setting string     // the server's setting from which Max follows, for messages
	Count   func() int // returns the last known number
	Recount func()     // refreshes Count, because other processes settle branches too
}

// waiter is a queued branch.
type waiter struct {
	participant.Work
	overdue    time.Time  // load shedding starts if it heads the queue after this time
	admissions uint64     // of the Limiter when it was queued
	admitted   chan error // receives nil on admission, or the reason for rejection
}

// NewLimiter returns a Limiter with up to maxActive slots. settlers is the number of settlements that can run
// concurrently; admission pauses while more than twice as many are pending.
func NewLimiter(maxActive, settlers int, prepared PreparedLimit) *Limiter {
	return &Limiter{maxActive: maxActive, settlers: settlers, prepared: prepared, limit: maxActive}
}

// TrackSettlement counts a pending Commit or Rollback of a prepared branch until done is called.
func (l *Limiter) TrackSettlement() (done func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.settling++
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.settling--
		l.grant()
	}
}

// Run waits for a slot and calls execute in it. If it gets no slot in time, it votes ABORTED.
func (l *Limiter) Run(ctx context.Context, w participant.Work, execute func() (resource.Vote, error)) (vote resource.Vote, _ error) {
	switch err := l.acquire(ctx, w); {
	case errors.Is(err, errCapacity):
		return resource.Aborted(pb.Reason_EXHAUSTED, fmt.Sprintf("%v (%s); %s", err, l.prepared.Setting, RetryHint)), nil
	case errors.Is(err, errContended):
		return resource.Aborted(pb.Reason_CONFLICT, err.Error()), nil
	case err != nil:
		return resource.Aborted(pb.Reason_TIMEOUT, "the branch exceeded its time budget while waiting for a slot; "+RetryHint), nil
	}
	defer func() { l.release(vote.Code == pb.Reason_CONFLICT) }()
	return execute()
}

// acquire waits for a slot. If it gets none in time, it returns errCapacity, errContended or the cause of ctx.
func (l *Limiter) acquire(ctx context.Context, w participant.Work) error {
	left := Budget(ctx)
	t := &waiter{Work: w, admitted: make(chan error, 1), overdue: time.Now().Add(left / shedDivisor)}
	l.enqueue(t)
	late := time.NewTimer(left - left/reserveDivisor)
	defer late.Stop()
	var cause error
	select {
	case err := <-t.admitted:
		return err
	case <-late.C:
	case <-ctx.Done():
		cause = context.Cause(ctx)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if at := slices.Index(l.waiting, t); at >= 0 {
		if cause == nil && l.exhausted(t) {
			cause = errCapacity
		}
		l.remove(at, cmp.Or(cause, errContended))
	}
	return <-t.admitted // nil if it was admitted concurrently
}

// exhausted reports whether the PreparedLimit has let no branch in since t was queued. l.mu must be held.
func (l *Limiter) exhausted(t *waiter) bool { return l.admissions == t.admissions && !l.hasCapacity() }

// remove dequeues a waiter and sends it its result.
func (l *Limiter) remove(at int, err error) {
	l.waiting[at].admitted <- err
	l.waiting = slices.Delete(l.waiting, at, at+1)
}

// enqueue inserts t by priority (P12). If the head of the queue is overdue, it rejects one waiter, whose
// transaction the leader then retries. That would not help if the capacity is exhausted.
func (l *Limiter) enqueue(t *waiter) {
	l.mu.Lock()
	defer l.mu.Unlock()
	at, _ := slices.BinarySearchFunc(l.waiting, t, func(a, b *waiter) int {
		return cmp.Or(a.Priority.Compare(b.Priority), a.Attempt.Compare(b.Attempt))
	})
	l.waiting, t.admissions = slices.Insert(l.waiting, at, t), l.admissions
	l.grant()
	if len(l.waiting) > 0 && time.Now().After(l.waiting[0].overdue) && !l.exhausted(l.waiting[0]) {
		l.remove(slices.Index(l.waiting, slices.MinFunc(l.waiting, compareVictims)), errContended)
	}
}

// compareVictims orders waiters for load shedding: the smallest is rejected, and restarted transactions come
// last. It hashes the attempt so that all agents reject the same transactions. If two agents at twice their
// capacity chose independently, a quarter of the transactions would commit instead of half.
func compareVictims(a, b *waiter) int {
	hash := func(t *waiter) uint64 { return t.Attempt.Sequence * 0x9E3779B97F4A7C15 }
	if restarted := a.Priority != a.Attempt; restarted != (b.Priority != b.Attempt) {
		return map[bool]int{true: 1, false: -1}[restarted]
	}
	return cmp.Compare(hash(a), hash(b))
}

// release frees a slot. conflict reports whether the branch failed to get its locks.
func (l *Limiter) release(conflict bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.active--
	if conflict {
		l.limit, l.streak = max(1, l.limit/2), 0
	} else if l.streak++; l.limit < l.maxActive && l.streak >= growAfter*l.limit {
		l.limit, l.streak = l.limit+1, 0
	}
	l.grant()
}

// grant gives free slots to the first waiters. l.mu must be held.
func (l *Limiter) grant() {
	for l.active < l.limit && l.settling <= 2*l.settlers && len(l.waiting) > 0 && l.hasCapacity() {
		l.remove(0, nil)
		l.active++
		l.admissions++
	}
}

// hasCapacity reports whether another branch may be prepared. If not, it schedules a recount.
func (l *Limiter) hasCapacity() bool {
	p := &l.prepared
	if p.Max == 0 || l.active+p.Count() < p.Max {
		return true
	}
	if !l.recounting {
		l.recounting = true
		time.AfterFunc(recountAfter, func() {
			p.Recount()
			l.mu.Lock()
			defer l.mu.Unlock()
			l.recounting = false
			l.grant()
		})
	}
	return false
}

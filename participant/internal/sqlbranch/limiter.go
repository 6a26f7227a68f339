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

// recountAfter is how long branches wait at the PreparedLimit before Recount is called.
const recountAfter = 100 * time.Millisecond

// errCapacity means that a branch was not executed because too many branches are prepared, and none was settled
// while it waited.
var errCapacity = errors.New("too many branches are prepared in the database")

// errContended means that a branch was not executed because other branches held all slots for too long.
var errContended = errors.New("timed out waiting for other transactions to release their locks or connections")

// Limiter limits how many branches execute concurrently. The branch at the head of its waitQueue starts when:
//
//   - fewer branches are executing than the adaptiveLimit allows,
//   - the database has room for another prepared branch (PreparedLimit), and
//   - settlements are keeping up. Clients that wait only for the decision could otherwise submit faster than the
//     database commits. Settlements themselves never wait for the Limiter.
type Limiter struct {
	maxSettling int
	prepared    PreparedLimit

	mu         sync.Mutex // guards the fields below
	limit      adaptiveLimit
	waiting    waitQueue
	active     int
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

// NewLimiter returns a Limiter with up to maxActive slots. settlers is the number of settlements that can run
// concurrently; admission pauses while more than twice as many are pending.
func NewLimiter(maxActive, settlers int, prepared PreparedLimit) *Limiter {
	return &Limiter{maxSettling: 2 * settlers, prepared: prepared, limit: adaptiveLimit{current: maxActive, ceiling: maxActive}}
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
		l.waiting.remove(at, cmp.Or(cause, errContended))
	}
	return <-t.admitted // nil if it was admitted concurrently
}

// exhausted reports whether the PreparedLimit has let no branch in since t was queued. l.mu must be held.
func (l *Limiter) exhausted(t *waiter) bool { return l.admissions == t.admissions && !l.hasCapacity() }

// enqueue queues t. If the head of the queue is overdue, it rejects one waiter, whose
// transaction the leader then retries. That would not help if the capacity is exhausted.
func (l *Limiter) enqueue(t *waiter) {
	l.mu.Lock()
	defer l.mu.Unlock()
	t.admissions = l.admissions
	l.waiting.insert(t)
	l.grant()

	if l.waiting.isOverdue() && !l.exhausted(l.waiting[0]) {
		l.waiting.shed()
	}
}

// release frees a slot. conflict reports whether the branch failed to get its locks.
func (l *Limiter) release(conflict bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.active--
	l.limit.observe(conflict)
	l.grant()
}

// grant gives free slots to the first waiters. l.mu must be held.
func (l *Limiter) grant() {
	for len(l.waiting) > 0 && l.active < l.limit.current && l.settling <= l.maxSettling && l.hasCapacity() {
		l.waiting.remove(0, nil)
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

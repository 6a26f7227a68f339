package kv

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/participant/internal/journalpb"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
)

// lockMode is how a key is locked.
type lockMode uint8

const (
	shared lockMode = iota + 1
	exclusive
)

// lockOwner represents a branch in the lockTable. The table's mutex guards its mutable fields.
type lockOwner struct {
	resource.Ref
	// Branches are ordered by age: by priority, then attempt, then id (P12).
	priority resource.Attempt
	held     map[string]lockMode
	// decided is set once the Commit or Rollback has arrived.
	decided bool
	// waitUntil, if set, is the time at which lock waits fail with a conflict.
	waitUntil time.Time
}

// newLockOwner returns an owner that holds no locks.
func newLockOwner(ref resource.Ref, priority resource.Attempt) *lockOwner {
	return &lockOwner{Ref: ref, priority: priority, held: map[string]lockMode{}}
}

func (o *lockOwner) olderThan(p *lockOwner) bool {
	return cmp.Or(o.priority.Compare(p.priority), o.Attempt.Compare(p.Attempt), cmp.Compare(o.ID, p.ID)) < 0
}

// lockTable manages the locks of one store. It does no I/O under its mutex.
//
// It implements wait-die with invariant I3: a branch may wait for a key only if it is older than every undecided
// holder of that key, whatever their modes. Otherwise it aborts. Any branch may wait for a decided holder,
// which needs no further locks. processQueue enforces I3 after every change of holders or queue.
//
// I3 prevents deadlock, even across stores: the youngest transaction that holds a lock has no younger holder to
// wait for, so it finishes, and the next youngest follows. Queues add no cycles, because the head of a queue
// waits only for holders. I3 also prevents starvation: it never aborts the oldest transaction, and a retry
// keeps its age, so every transaction eventually becomes the oldest.
//
// An upgrade from Shared to Exclusive goes to the front of the queue, or it would deadlock with an older waiter. Of
// two upgrades of one key, I3 aborts the younger. Plain reads (read.go) hold nothing while they wait.
type lockTable struct {
	mu           sync.Mutex
	keys         map[string]*lock
	prepared     map[string]*lockOwner // by id; the committer updates it after each sync
	newest       resource.Attempt      // the newest attempt seen
	count        int                   // locks held: pairs of branch and key
	closed       bool
	openSnapshot func() store.Snapshot // called under the mutex to serve a read
	waitSeconds  prometheus.Histogram
}

// lock is the state of a key that has holders or waiters.
type lock struct {
	key     string
	holders []*lockOwner
	queue   []*lockRequest // upgrades first, then oldest first
	reads   []*read        // waiting until none of their keys has an exclusive holder
}

// lockRequest is a branch's request to lock a key.
type lockRequest struct {
	owner   *lockOwner
	mode    lockMode
	outcome chan error // receives one value, under the table's mutex: nil if the lock was granted
}

// conflictError aborts a branch in favour of holder, or of an older read that waits for holder.
type conflictError struct {
	key, holder string
	read        bool
}

func (e *conflictError) Error() string {
	if e.read {
		return fmt.Sprintf("key %s is claimed by an older read, which waits for transaction %s", quoteKey(e.key), e.holder)
	}
	return fmt.Sprintf("key %s is locked by transaction %s", quoteKey(e.key), e.holder)
}

// lockTimeoutError reports that a branch or a read waited for a lock until its deadline.
type lockTimeoutError struct {
	key, holder string
	cause       error
}

func (e *lockTimeoutError) Error() string {
	return fmt.Sprintf("key %s is locked by transaction %s, which is not settled yet", quoteKey(e.key), e.holder)
}

func (e *lockTimeoutError) Unwrap() error { return e.cause }

// newLockTable returns an empty table. The caller sets openSnapshot.
func newLockTable() *lockTable {
	opts := store.SecondsOpts("lock_wait_seconds",
		"Time that branches spent waiting for a lock in the key-value store, including unsuccessful waits.")
	return &lockTable{keys: map[string]*lock{}, prepared: map[string]*lockOwner{}, waitSeconds: prometheus.NewHistogram(opts)}
}

// observe records the newest attempt seen, which determines the age of plain reads.
func (t *lockTable) observe(a resource.Attempt) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.newest = resource.Newer(t.newest, a)
}

// acquire locks key for o. It returns a conflictError if I3 or I4 aborts o or o.waitUntil passes, a lockTimeoutError
// if ctx ends, or ErrClosed. Calls for one owner must not overlap. After an error, call release.
func (t *lockTable) acquire(ctx context.Context, o *lockOwner, key string, m lockMode) error {
	r := t.request(o, key, m)
	if len(r.outcome) > 0 { // the common case
		return <-r.outcome
	}
	defer prometheus.NewTimer(t.waitSeconds).ObserveDuration()
	var tooLong <-chan time.Time
	if !o.waitUntil.IsZero() {
		tooLong = time.After(time.Until(o.waitUntil))
	}
	select {
	case err := <-r.outcome:
		return err
	case <-tooLong:
	case <-ctx.Done():
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(r.outcome) > 0 { // the wait has just ended
		return <-r.outcome
	}
	l := t.keys[key]
	l.drop(r)
	var holder string
	if i := slices.IndexFunc(l.holders, func(h *lockOwner) bool { return h != o }); i >= 0 {
		holder = l.holders[i].ID
	}
	t.processQueue(key)
	if ctx.Err() != nil {
		return &lockTimeoutError{key: key, holder: holder, cause: ctx.Err()}
	}
	return &conflictError{key: key, holder: holder}
}

// request requests a lock without blocking.
func (t *lockTable) request(o *lockOwner, key string, m lockMode) *lockRequest {
	r := &lockRequest{owner: o, mode: m, outcome: make(chan error, 1)}
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case t.closed:
		r.outcome <- store.ErrClosed
	case o.held[key] >= m:
		r.outcome <- nil
	default:
		t.lock(key).enqueue(r)
		t.processQueue(key)
	}
	return r
}

// keep records that o is prepared. After a restart it also grants o the locks in its record, without checking for conflicts.
func (t *lockTable) keep(o *lockOwner, locks ...*journalpb.KVBranch_Lock) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.prepared[o.ID] = o
	for _, l := range locks {
		mode := shared
		if l.Exclusive {
			mode = exclusive
		}
		t.grant(t.lock(l.Key), o, mode)
	}
}

// takeOver gives the prepared branch of ref.ID to a newer attempt, and aborts the waiters that are now younger (I3).
func (t *lockTable) takeOver(ref resource.Ref, priority resource.Attempt) {
	t.mu.Lock()
	defer t.mu.Unlock()
	o := t.prepared[ref.ID]
	o.Attempt = ref.Attempt
	o.priority = priority
	o.decided = false
	for key := range o.held {
		t.processQueue(key)
	}
}

// markDecided allows branches of any age to wait for the locks of ref, whose decision has arrived.
func (t *lockTable) markDecided(ref resource.Ref) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if o := t.prepared[ref.ID]; o != nil && o.Ref == ref {
		o.decided = true
	}
}

// settled releases the prepared branch of id, which must be durably settled (I1).
func (t *lockTable) settled(id string) {
	t.mu.Lock()
	o := t.prepared[id]
	delete(t.prepared, id)
	t.mu.Unlock()
	t.release(o)
}

// release releases all locks of o, then serves waiting reads, and only then grants waiting requests (P13).
func (t *lockTable) release(o *lockOwner) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for key := range o.held {
		l := t.keys[key]
		l.holders = slices.DeleteFunc(l.holders, func(h *lockOwner) bool { return h == o })
		t.count--
	}
	held := o.held
	o.held = map[string]lockMode{}
	for key := range held {
		t.serveReads(key)
	}
	for key := range held {
		t.processQueue(key)
	}
}

// close fails all current and future waits with ErrClosed.
func (t *lockTable) close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.closed = true
	for _, l := range t.keys {
		for _, r := range l.queue {
			r.outcome <- store.ErrClosed
		}
		l.queue = nil
		for _, r := range slices.Clone(l.reads) {
			t.endRead(r, store.Failed(store.ErrClosed))
		}
	}
}

// size returns the number of locks held, one per branch and key.
func (t *lockTable) size() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.count
}

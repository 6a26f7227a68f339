package kv

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/participant/store"
	"github.com/concordat-tx/concordat/rpc"
)

// read is a waiting plain read, that is, one outside a transaction. It must see a single point in time, no
// value that can still be rolled back, and every acknowledged commit (P13).
//
// All three hold for a snapshot opened while none of the keys has an exclusive holder, because a writer holds
// its lock until its commit is durable (I1). The check and the snapshot both happen under the table's mutex. So
// a read needs no locks, no branch ever waits for a read, and reads cannot cause a deadlock.
//
// A single-key read cannot starve, because Release serves reads before it grants the next lock. A multi-key
// read could, if writers alternate between its keys. Rule L2 prevents this. A read's age is the newest attempt
// seen when it arrived. While all writers that block it are younger, the read claims its keys: a younger branch
// that would get an exclusive lock on one of them aborts instead. Older branches pass, but their number is
// finite. While an older writer blocks it, the read claims nothing, since aborting others would not help yet.
type read struct {
	keys []string
	// age is the newest attempt seen at arrival; the read is younger than it.
	age rpc.Attempt
	// served receives the result once, under the table's mutex.
	served chan snapshotResult
}

type snapshotResult struct {
	*store.Snapshot
	err error
}

type snapshotFunc func() (*store.Snapshot, error)

// snapshot waits until none of keys has a writer, and then opens a snapshot.
func (t *LockTable) snapshot(ctx context.Context, keys []string) (*store.Snapshot, error) {
	keys = slices.Compact(slices.Sorted(slices.Values(keys)))
	t.mu.Lock()
	if t.closed {
		t.mu.Unlock()
		return nil, store.ErrClosed
	}
	r := &read{keys: keys, age: t.newest, served: make(chan snapshotResult, 1)}
	if _, writer := t.blockerOf(r); writer == nil {
		defer t.mu.Unlock()
		return t.openSnapshot()
	}
	for _, key := range keys {
		l := t.lock(key)
		l.reads = append(l.reads, r)
	}
	t.mu.Unlock()

	select {
	case s := <-r.served:
		return s.Snapshot, s.err
	case <-ctx.Done():
		return t.abandonRead(ctx, r)
	}
}

// abandonRead ends the wait of r, unless it was served meanwhile.
func (t *LockTable) abandonRead(ctx context.Context, r *read) (*store.Snapshot, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	select {
	case s := <-r.served:
		return s.Snapshot, s.err
	default:
	}
	key, writer := t.blockerOf(r) // not nil, or r would have been served
	t.removeRead(r)
	for _, k := range r.keys {
		t.processQueue(k)
	}
	return nil, &lockTimeoutError{key: key, holder: writer.txn, cause: ctx.Err()}
}

// blockerOf returns a key of r and its writer, or nil if r can be served.
func (t *LockTable) blockerOf(r *read) (string, *LockOwner) {
	for _, key := range r.keys {
		if l := t.keys[key]; l != nil {
			if w := l.writer(); w != nil {
				return key, w
			}
		}
	}
	return "", nil
}

// serveReads opens a snapshot for each read that waits for key and is no longer blocked.
func (t *LockTable) serveReads(key string) {
	l := t.keys[key]
	if l == nil || l.writer() != nil {
		return
	}
	for _, r := range slices.Clone(l.reads) {
		if _, writer := t.blockerOf(r); writer == nil {
			t.removeRead(r)
			s, err := t.openSnapshot()
			r.served <- snapshotResult{s, err}
		}
	}
}

// removeRead removes r from the entries of its keys and deletes those that become unused.
func (t *LockTable) removeRead(r *read) {
	for _, key := range r.keys {
		if l := t.keys[key]; l != nil {
			l.reads = slices.DeleteFunc(l.reads, func(q *read) bool { return q == r })
			if len(l.holders) == 0 && len(l.queue) == 0 && len(l.reads) == 0 {
				delete(t.keys, key)
			}
		}
	}
}

func (t *LockTable) closeReads() {
	for _, l := range t.keys {
		for _, r := range slices.Clone(l.reads) {
			t.removeRead(r)
			r.served <- snapshotResult{err: store.ErrClosed}
		}
	}
}

// claimed reports whether an older read's claim rejects r (L2), and returns the writer that blocks that read.
func (t *LockTable) claimed(l *lock, r *LockRequest) (string, bool) {
	if r.mode != Exclusive {
		return "", false
	}
	for _, q := range l.reads {
		if q.age.Less(r.owner.priority) {
			if holder, ok := t.claims(q); ok {
				return holder, true
			}
		}
	}
	return "", false
}

// claims reports whether all writers that block r are younger than r, and returns one of them.
func (t *LockTable) claims(r *read) (holder string, ok bool) {
	for _, key := range r.keys {
		if l := t.keys[key]; l != nil {
			if w := l.writer(); w != nil {
				if !r.age.Less(w.priority) {
					return "", false
				}
				holder = w.txn
			}
		}
	}
	return holder, holder != ""
}

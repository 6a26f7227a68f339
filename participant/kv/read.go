package kv

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
)

// read is a waiting plain read, that is, one outside a transaction. It must see a single point in time, no
// value that can still be rolled back, and every acknowledged commit (P13).
//
// All three hold for a snapshot opened while none of the keys has an exclusive holder, because a writer holds
// its lock until its commit is durable (I1). The check and the snapshot both happen under the table's mutex. So
// a read needs no locks, no branch ever waits for a read, and reads cannot cause a deadlock.
//
// A single-key read cannot starve, because release serves reads before it grants the next lock. A multi-key
// read could, if writers alternate between its keys. Invariant I4 prevents this. A read's age is the newest attempt
// seen when it arrived. While all writers that block it are younger, the read claims its keys: a younger branch
// that would get an exclusive lock on one of them aborts instead. Older branches pass, but their number is
// finite. While an older writer blocks it, the read claims nothing, since aborting others would not help yet.
type read struct {
	keys []string
	// age is the newest attempt seen at arrival; the read is younger than it.
	age resource.Attempt
	// served receives the result once, under the table's mutex.
	served chan store.Snapshot
}

// snapshot waits until none of keys has a writer, and then opens a snapshot. If the wait fails, so does the snapshot.
func (t *lockTable) snapshot(ctx context.Context, keys []string) store.Snapshot {
	keys = slices.Compact(slices.Sorted(slices.Values(keys)))
	t.mu.Lock()
	if t.closed {
		t.mu.Unlock()
		return store.Failed(store.ErrClosed)
	}
	r := &read{keys: keys, age: t.newest, served: make(chan store.Snapshot, 1)}
	if _, writer := t.blockerOf(r); writer == nil {
		defer t.mu.Unlock()
		return t.openSnapshot()
	}
	for _, key := range keys {
		l := t.lock(key)
		l.reads = append(l.reads, r)
	}
	t.mu.Unlock()

	defer context.AfterFunc(ctx, func() { t.abandonRead(ctx, r) })()
	return <-r.served
}

// abandonRead ends the wait of r, unless it has ended meanwhile.
func (t *lockTable) abandonRead(ctx context.Context, r *read) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.keys[r.keys[0]]; l == nil || !slices.Contains(l.reads, r) {
		return
	}
	key, writer := t.blockerOf(r) // not nil, or r would have been served
	t.endRead(r, store.Failed(&lockTimeoutError{key: key, holder: writer.ID, cause: ctx.Err()}))
}

// blockerOf returns a key of r and its writer, or nil if r can be served.
func (t *lockTable) blockerOf(r *read) (string, *lockOwner) {
	for _, key := range r.keys {
		if w := t.writer(key); w != nil {
			return key, w
		}
	}
	return "", nil
}

// serveReads opens a snapshot for each read that waits for key and is no longer blocked.
func (t *lockTable) serveReads(key string) {
	l := t.keys[key]
	if l == nil || len(l.reads) == 0 || t.writer(key) != nil {
		return
	}
	for _, r := range slices.Clone(l.reads) {
		if _, writer := t.blockerOf(r); writer == nil {
			t.endRead(r, t.openSnapshot())
		}
	}
}

// endRead removes r from the entries of its keys and sends its result.
func (t *lockTable) endRead(r *read, s store.Snapshot) {
	for _, key := range r.keys {
		l := t.keys[key]
		l.reads = slices.DeleteFunc(l.reads, func(q *read) bool { return q == r })
		t.deleteIfUnused(l)
	}
	r.served <- s
}

// claimed returns nil unless the claim of an older read rejects r (I4). Then it returns a writer that blocks that read.
func (t *lockTable) claimed(l *lock, r *lockRequest) *lockOwner {
	for _, q := range l.reads {
		olderWriter := func(key string) bool {
			w := t.writer(key)
			return w != nil && !q.age.Less(w.priority)
		}
		if r.mode == exclusive && q.age.Less(r.owner.priority) && !slices.ContainsFunc(q.keys, olderWriter) {
			if _, writer := t.blockerOf(q); writer != nil {
				return writer
			}
		}
	}
	return nil
}

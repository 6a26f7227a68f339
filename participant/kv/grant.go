package kv

import "slices"

// All functions in this file require the lockTable's mutex.

// lock returns the entry for key, creating it if necessary. processQueue removes unused entries.
func (t *lockTable) lock(key string) *lock {
	l := t.keys[key]
	if l == nil {
		l = &lock{key: key}
		t.keys[key] = l
	}
	return l
}

// processQueue grants the compatible requests for key and aborts those that may not wait (I3). It must be
// called after every change of the key's holders or queue.
func (t *lockTable) processQueue(key string) {
	l := t.keys[key]
	if l == nil {
		return
	}
	t.serveReads(key)
	t.grantHeads(l)
	for l.abortYounger() {
		t.grantHeads(l) // the new head may be grantable
	}
	t.deleteIfUnused(l)
}

func (t *lockTable) deleteIfUnused(l *lock) {
	if len(l.holders) == 0 && len(l.queue) == 0 && len(l.reads) == 0 {
		delete(t.keys, l.key)
	}
}

// grantHeads serves the queue until its head has to wait.
func (t *lockTable) grantHeads(l *lock) {
	for len(l.queue) > 0 && l.compatible(l.queue[0]) {
		r := l.queue[0]
		l.drop(r)
		if holder := t.claimed(l, r); holder != nil {
			r.outcome <- &conflictError{key: l.key, holder: holder.ID, read: true}
			continue
		}
		t.grant(l, r.owner, r.mode)
		r.outcome <- nil
	}
}

// abortYounger aborts the requests that wait for an older, undecided holder (I3), and reports whether there were any.
func (l *lock) abortYounger() bool {
	aborted := false
	for _, r := range slices.Clone(l.queue) {
		older := func(h *lockOwner) bool { return !h.decided && h.olderThan(r.owner) }
		if i := slices.IndexFunc(l.holders, older); i >= 0 {
			l.drop(r)
			r.outcome <- &conflictError{key: l.key, holder: l.holders[i].ID}
			aborted = true
		}
	}
	return aborted
}

func (t *lockTable) grant(l *lock, o *lockOwner, m lockMode) {
	if o.held[l.key] == 0 {
		l.holders = append(l.holders, o)
		t.count++
	}
	o.held[l.key] = m
}

// enqueue inserts r at the front if it is an upgrade, and otherwise by age.
func (l *lock) enqueue(r *lockRequest) {
	at := 0
	if r.owner.held[l.key] == 0 {
		for at < len(l.queue) && (l.queue[at].owner.held[l.key] != 0 || l.queue[at].owner.olderThan(r.owner)) {
			at++
		}
	}
	l.queue = slices.Insert(l.queue, at, r)
}

func (l *lock) drop(r *lockRequest) {
	l.queue = slices.DeleteFunc(l.queue, func(q *lockRequest) bool { return q == r })
}

// compatible reports whether r is compatible with the modes of all other holders.
func (l *lock) compatible(r *lockRequest) bool {
	return !slices.ContainsFunc(l.holders, func(h *lockOwner) bool {
		return h != r.owner && (r.mode == exclusive || h.held[l.key] == exclusive)
	})
}

// writer returns the holder of the exclusive lock on key, or nil. Such a lock has no other holder.
func (t *lockTable) writer(key string) *lockOwner {
	if l := t.keys[key]; l != nil && len(l.holders) > 0 && l.holders[0].held[key] == exclusive {
		return l.holders[0]
	}
	return nil
}

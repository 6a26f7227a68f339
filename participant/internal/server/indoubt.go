package server

import (
	"context"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/participant/resource"
)

// inDoubtSet tracks the prepared branches and schedules the inquiries about them (P7). It is a cache of
// Manager.Held, refreshed by a rescan every few seconds.
type inDoubtSet struct {
	stale atomic.Bool // a prepared branch may be missing, so the next rescan comes early

	mu sync.Mutex // guards all below, and the fields of the branches
	// branches is keyed by transaction id.
	//
	// Invariant: branches[id].ref.ID == id, so the set has at most one attempt of a transaction.
	branches map[string]*inDoubtBranch
	// changed has the branches that were prepared or settled during the current rescan. It is nil outside a rescan.
	changed map[resource.Ref]bool
}

// inDoubtBranch is one branch of the set; an id has at most one.
type inDoubtBranch struct {
	ref       resource.Ref
	since     time.Time // when the first attempt of this id was added
	due       time.Time // time of the next inquiry
	alerted   bool      // it has had alertInDoubt, or an alert that supersedes it
	inquiries uint64
}

// all yields the branches, with d.mu held.
func (d *inDoubtSet) all(yield func(*inDoubtBranch) bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	maps.Values(d.branches)(yield)
}

// add adds ref, if it is new, with its first inquiry after delay. It replaces another attempt of the same id.
func (d *inDoubtSet) add(ref resource.Ref, delay time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.changed != nil {
		d.changed[ref] = true
	}
	d.addLocked(ref, delay)
}

func (d *inDoubtSet) addLocked(ref resource.Ref, delay time.Duration) {
	switch b, now := d.branches[ref.ID], time.Now(); {
	case b == nil:
		d.branches[ref.ID] = &inDoubtBranch{ref: ref, since: now, due: now.Add(delay)}
	case b.ref != ref:
		b.ref = ref
		b.due = now.Add(delay)
	}
}

// remove removes a settled branch and reports whether that attempt was in the set.
func (d *inDoubtSet) remove(ref resource.Ref) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.changed != nil {
		d.changed[ref] = true
	}
	b := d.branches[ref.ID]
	if b == nil || b.ref != ref {
		return false
	}
	delete(d.branches, ref.ID)
	return true
}

// attemptConflict records that the resource manager holds a different attempt than ref. If the set has that
// attempt, its inquiry becomes due immediately. Otherwise a rescan is requested.
func (d *inDoubtSet) attemptConflict(ref resource.Ref) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if b := d.branches[ref.ID]; b != nil && b.ref != ref {
		b.due = time.Now()
	} else {
		d.stale.Store(true)
	}
}

// rescan updates the set to match rm.Held, as add does, and returns the removed branches. Changes during that call take
// precedence: added branches stay, and settled branches are not added again, since settling a forgotten branch a second
// time would report a heuristic. If rm has a different attempt of a known id, the branch was taken over by another
// process or by a Prepare whose response was lost.
func (d *inDoubtSet) rescan(ctx context.Context, rm resource.Manager, delay time.Duration) (gone []resource.Ref, err error) {
	changed := map[resource.Ref]bool{}
	d.mu.Lock()
	d.changed = changed
	d.mu.Unlock()
	held, err := rm.Held(ctx)

	d.mu.Lock()
	defer d.mu.Unlock()
	d.changed = nil
	if err != nil {
		return nil, err
	}
	in := make(map[string]bool, len(held))
	for _, h := range held {
		in[h.ID] = true
		if b := d.branches[h.ID]; !changed[h.Ref] && (b == nil || !changed[b.ref]) {
			d.addLocked(h.Ref, delay)
		}
	}
	for id, b := range d.branches {
		if !in[id] && !changed[b.ref] {
			gone = append(gone, b.ref)
			delete(d.branches, id)
		}
	}
	return gone, nil
}

// postpone schedules the next inquiry about ref after delay. alerted says that it has an alert with a known cause.
func (d *inDoubtSet) postpone(ref resource.Ref, delay time.Duration, alerted bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if b := d.branches[ref.ID]; b != nil && b.ref == ref {
		b.inquiries++
		b.due = time.Now().Add(delay)
		b.alerted = b.alerted || alerted
	}
}

// list returns copies of the branches with an id above after. If only is set, it considers just that id.
func (d *inDoubtSet) list(only, after string) (list []inDoubtBranch) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if only != "" {
		if b := d.branches[only]; b != nil && only > after {
			return []inDoubtBranch{*b}
		}
		return nil
	}
	for id, b := range d.branches {
		if id > after {
			list = append(list, *b)
		}
	}
	return list
}

// due returns the branches whose next inquiry is due.
func (d *inDoubtSet) due(now time.Time) (refs []resource.Ref) {
	for b := range d.all {
		if !b.due.After(now) {
			refs = append(refs, b.ref)
		}
	}
	return refs
}

// overdue returns the undecided branches whose age is at least after, with their ages. It returns each once.
func (d *inDoubtSet) overdue(now time.Time, after time.Duration, decided func(resource.Ref) bool) map[resource.Ref]time.Duration {
	refs := map[resource.Ref]time.Duration{}
	for b := range d.all {
		if age := now.Sub(b.since); !b.alerted && age >= after && !decided(b.ref) {
			b.alerted = true
			refs[b.ref] = age
		}
	}
	return refs
}

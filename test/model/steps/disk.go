package steps

import (
	"slices"
	"strconv"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc"
)

// disk is a participant's durable state. As in kv.Store, one write changes journal, data and binding atomically.
type disk struct {
	journal map[string]*record
	order   []*record // the journal's records in a deterministic order
	binding participant.Binding
	// data are lists: every transaction that writes a key appends itself.
	data map[uint16][]fsm.Attempt
}

// record is the journal entry of one id.
type record struct {
	id    string
	entry participant.JournalEntry
	keys  []keyUse // of the held branch
}

// keyUse is a key that a branch locked and the length of its list at that time.
type keyUse struct {
	key   uint16
	write bool
	seen  int
}

func (k keyUse) name() string { return keyNames[k.key] }

func (k keyUse) mode() kv.LockMode {
	if k.write {
		return kv.Exclusive
	}
	return kv.Shared
}

var keyNames = func() (names [1024]string) {
	for i := range names {
		names[i] = "k" + strconv.Itoa(i)
	}
	return names
}()

func (r *record) ref() participant.Ref {
	return participant.Ref{ID: r.id, Attempt: r.entry.Held.Attempt, Digest: r.entry.Held.Digest}
}

// get returns the record of id, or the zero record.
func (d *disk) get(id string) record {
	if r := d.journal[id]; r != nil {
		return *r
	}
	return record{}
}

// put stores an entry, or deletes the record if the entry is zero.
func (d *disk) put(id string, e participant.JournalEntry, keys []keyUse) {
	r := d.journal[id]
	switch {
	case r == nil && e.IsZero():
		return
	case r == nil:
		r = &record{id: id}
		d.journal[id] = r
		d.order = append(d.order, r)
	case e.IsZero():
		delete(d.journal, id)
		d.order = slices.DeleteFunc(d.order, func(o *record) bool { return o == r })
		return
	}
	r.entry, r.keys = e, keys
	if e.Held == nil {
		r.keys = nil
	}
}

// heldRecords returns the prepared branches, oldest attempt first.
func (d *disk) heldRecords() (held []*record) {
	for _, r := range d.order {
		if r.entry.Held != nil {
			held = append(held, r)
		}
	}
	slices.SortFunc(held, func(a, b *record) int { return a.entry.Held.Attempt.Compare(b.entry.Held.Attempt) })
	return held
}

// holds reports whether exactly this branch is prepared.
func (d *disk) holds(ref participant.Ref) bool {
	r := d.journal[ref.ID]
	return r != nil && r.entry.Held != nil && r.ref() == ref
}

// finished lists up to limit references that could be forgotten.
func (d *disk) finished(limit int) (refs []participant.Ref) {
	for _, r := range d.order {
		if refs = append(refs, r.entry.Finished()...); len(refs) >= limit {
			return refs[:limit]
		}
	}
	return refs
}

// forget drops finished references below floor and raises the floor, in one write.
func (d *disk) forget(floor rpc.Attempt, refs []participant.Ref) {
	for _, ref := range refs {
		if r := d.journal[ref.ID]; r != nil {
			d.put(ref.ID, r.entry.Forget(floor, refs), r.keys)
		}
	}
	raise(&d.binding.Floor, floor)
}

// write is one change of the disk. apply runs as part of an atomic batch, synced after the batch is durable.
type write struct{ apply, synced func() }

// write adds a change to the next batch.
func (p *simParticipant) write(apply, synced func()) {
	p.batch = append(p.batch, write{apply, synced})
	p.scheduleSync()
}

func (p *simParticipant) scheduleSync() {
	if p.syncing {
		return
	}
	p.syncing = true
	d := p.sim.between(100*time.Microsecond, time.Millisecond)
	if p.sim.chance(100) {
		d = p.sim.between(time.Millisecond, 100*time.Millisecond)
	}
	p.after(d, "synced", "", func() {
		p.syncing = false
		if p.sim.chance(100) {
			p.crashAndRestart("before a sync")
			return
		}
		batch := p.batch
		p.batch = nil
		for _, x := range batch {
			x.apply()
		}
		if p.sim.chance(100) { // crash between the sync and the responses
			p.crashAndRestart("after a sync")
			return
		}
		for _, x := range batch {
			x.synced()
		}
		if len(p.batch) > 0 {
			p.scheduleSync()
		}
	})
}

func (p *simParticipant) crashAndRestart(when string) {
	p.sim.counts["participant crashes"]++
	p.sim.tracef("%s crashes %s", p.name, when)
	p.crash()
	p.after(p.sim.between(time.Millisecond, 400*time.Millisecond), "recover", "", func() {
		if !p.up {
			p.sim.tracef("starts again")
			p.start()
		}
	})
}

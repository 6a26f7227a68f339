package tcc

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/participant/internal/journalpb"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
)

// record is a copy of a store.Record that an update may change.
type record struct {
	*journalpb.Reservations
	entry resource.JournalEntry
	floor resource.Attempt // of the store, as of the running update; not part of the record
}

type reservation = journalpb.Reservations_Open

// copyRecord returns a record that may be changed without effect on the store's cache.
func copyRecord(stored store.Record) record {
	if stored.TCC == nil {
		return record{Reservations: &journalpb.Reservations{}, entry: stored.Entry}
	}
	return record{Reservations: proto.CloneOf(stored.TCC), entry: stored.Entry}
}

// encode omits empty reservations, so that the store deletes the record once its entry is empty too.
func (r *record) encode() store.Record {
	if proto.Size(r.Reservations) == 0 {
		return store.Record{Entry: r.entry}
	}
	return store.Record{Entry: r.entry, TCC: r.Reservations}
}

// read returns the durable record of id. It goes through the committer, because View could return unsynced data.
func (m *manager) read(id string) (record, error) {
	var seen store.Record
	err := m.UpdateRecord(id, func(_ *store.Tx, stored *store.Record) (save bool, _ error) {
		seen = *stored
		return false, nil
	}, func() {})
	return copyRecord(seen), err
}

// updateIf passes the record of id to change, and stores it if change returns true. When updateIf returns nil,
// everything that change read or wrote is durable.
func (m *manager) updateIf(id string, change func(r *record) (changed bool)) error {
	var next store.Record
	return m.UpdateRecord(id, func(tx *store.Tx, stored *store.Record) (save bool, _ error) {
		r := copyRecord(*stored)
		r.floor = tx.Floor()
		if !change(&r) {
			return false, nil
		}
		next = r.encode()
		*stored = next
		return true, nil
	}, func() { m.track(id, next) })
}

// update is like updateIf, but always stores the record.
func (m *manager) update(id string, change func(r *record)) error {
	return m.updateIf(id, func(r *record) bool {
		change(r)
		return true
	})
}

// trim drops the messages of the heuristics whose branches are forgotten.
func trim(id string, stored store.Record) store.Record {
	if len(stored.TCC.GetHeuristics()) == 0 {
		return stored
	}
	r := copyRecord(stored)
	finished := stored.Entry.Finished()
	r.Heuristics = slices.DeleteFunc(r.Heuristics, func(h *journalpb.Reservations_Heuristic) bool {
		return !slices.Contains(finished, h.Ref.Decode(id))
	})
	return r.encode()
}

// findOpen returns the open reservation of ref, or nil.
func (r *record) findOpen(ref resource.Ref) *reservation {
	for _, o := range r.Open {
		if o.Ref.Decode(ref.ID) == ref {
			return o
		}
	}
	return nil
}

func (r *record) removeOpen(ref resource.Ref) {
	r.Open = slices.DeleteFunc(r.Open, func(o *reservation) bool { return o.Ref.Decode(ref.ID) == ref })
}

// settlement converts the verdict about ref to a Settlement. For a heuristic, it prefers the service's message.
func (r *record) settlement(ref resource.Ref, v resource.SettleVerdict) resource.Settlement {
	i := slices.IndexFunc(r.Heuristics, func(h *journalpb.Reservations_Heuristic) bool { return h.Ref.Decode(ref.ID) == ref })
	if i >= 0 && v.Step == resource.HeuristicFound {
		v.Message = r.Heuristics[i].Message
	}
	return resource.Settlement{Settled: v.Settled, Message: v.Message}
}

func (r *record) addHeuristic(ref resource.Ref, message string) {
	r.Heuristics = append(r.Heuristics, &journalpb.Reservations_Heuristic{Ref: journalpb.NewRef(ref), Message: message})
}

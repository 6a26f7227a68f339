package tcc

import (
	"cmp"
	"reflect"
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

// update passes the record of id to change, and stores it if it differs afterwards. When update returns nil, all that
// change has seen and done is durable.
func (m *manager) update(id string, change func(r *record)) error {
	var next store.Record
	return m.UpdateRecord(id, func(tx *store.Tx, stored *store.Record) (save bool, _ error) {
		before := cmp.Or(stored.TCC, &journalpb.Reservations{})
		r := record{proto.CloneOf(before), stored.Entry, tx.Floor()}
		change(&r)
		save = !proto.Equal(r.Reservations, before) || !reflect.DeepEqual(r.entry, stored.Entry)
		next = store.Record{Entry: r.entry, TCC: r.Reservations}
		*stored = next
		return save, nil
	}, func() { m.track(id, next) })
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

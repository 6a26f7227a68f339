package tcc

import (
	"context"
	"fmt"
	"net/http"
	"slices"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/journalpb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Commit confirms the reservation of a prepared branch and records the result.
func (m *manager) Commit(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	unlock, err := m.locks.Lock(ctx, ref.ID)
	if err != nil {
		return resource.Settlement{}, participant.Transient(err)
	}
	defer unlock()
	before, err := m.read(ref.ID)
	if err != nil {
		return resource.Settlement{}, err
	}
	if v := before.entry.OnCommit(ref); v.Step != resource.Apply {
		return before.settlement(ref, v), nil
	}
	r := m.call(ctx, callConfirm, before.Key, nil)
	switch r.answer {
	case ok:
		return resource.Done, m.update(ref.ID, func(r *record) { r.entry, r.Key = r.entry.OnCommit(ref).Entry, "" })
	case refused:
		m.options.Logger.Error("the service refused to confirm a reservation: an operator must check its data",
			"txn", ref.ID, "attempt", ref.Attempt, "response", r.message())
		err := m.update(ref.ID, func(rec *record) {
			rec.entry = rec.entry.OnRollback(ref).Entry
			rec.Key = ""
			rec.addHeuristic(ref, r.message())
		})
		return resource.Settlement{Settled: pb.Settled_HEURISTIC_ROLLBACK, Message: r.message()}, err
	}
	return resource.Settlement{}, participant.Transient(r.err)
}

// Rollback cancels the branch's reservation, if the service may have one, and leaves a tombstone.
func (m *manager) Rollback(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	unlock, err := m.locks.Lock(ctx, ref.ID)
	if err != nil {
		return resource.Settlement{}, participant.Transient(err)
	}
	defer unlock()
	var st resource.Settlement
	var open *reservation
	err = m.updateIf(ref.ID, func(r *record) (changed bool) {
		v := r.entry.OnRollback(ref)
		if st = r.settlement(ref, v); st.Settled != pb.Settled_SETTLED_DONE {
			return false
		}
		r.entry = v.Entry
		changed = v.Step != resource.AlreadySettled
		if v.Step == resource.Apply {
			r.Open = append(r.Open, &reservation{Ref: journalpb.NewRef(ref), Key: r.Key, Cancelled: true})
			r.Key = ""
		}
		if open = r.findOpen(ref); open != nil && !open.Cancelled {
			open.Cancelled = true // no try can follow (I1)
			changed = true
		}
		return changed
	})
	if err != nil || open == nil {
		return st, err
	}
	return m.cancel(ctx, ref, open)
}

// cancel sends the cancel for the reservation of ref, and records the result. The caller has locked the id, and has
// then marked o as cancelled.
func (m *manager) cancel(ctx context.Context, ref resource.Ref, o *reservation) (resource.Settlement, error) {
	r := m.call(ctx, callCancel, o.Key, nil)
	missing := r.status == http.StatusNotFound || r.status == http.StatusGone // a success only if every try failed
	switch {
	case r.answer == ok, missing && o.Failed:
		return resource.Done, m.update(ref.ID, func(r *record) { r.removeOpen(ref) })
	case missing:
		return resource.Settlement{}, participant.Transient(fmt.Errorf("%w; but its try had succeeded, or was not answered: "+
			"the service must answer 200 once nothing is reserved under this key and no try of it can follow", r.err))
	case r.answer == refused:
		m.options.Logger.Error("the service refused to cancel: an operator must check its data", "txn", ref.ID, "attempt", ref.Attempt, "response", r.message())
		err := m.update(ref.ID, func(rec *record) {
			rec.removeOpen(ref)
			rec.entry.Refused = slices.DeleteFunc(slices.Clone(rec.entry.Refused), func(o resource.Ref) bool { return o == ref })
			rec.entry.Committed = append(slices.Clip(rec.entry.Committed), ref)
			rec.addHeuristic(ref, r.message())
		})
		return resource.Settlement{Settled: pb.Settled_HEURISTIC_COMMIT, Message: r.message()}, err
	}
	return resource.Settlement{}, participant.Transient(r.err)
}

package tcc

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net/url"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Prepare records an open reservation and sends the try. It votes PREPARED once the success is durable.
func (m *Manager) Prepare(ctx context.Context, w participant.Work) (participant.Vote, error) {
	unlock, err := m.locks.Lock(ctx, w.ID)
	if err != nil {
		return participant.Aborted(pb.Reason_TIMEOUT, "the prepare budget expired while waiting for another request of this transaction"), nil
	}
	defer unlock()
	t, vote, err := m.openReservation(w)
	if err != nil || t.key == "" {
		return vote, err
	}
	r := m.call(ctx, callTry, t.key, w.Payload)
	switch r.answer {
	case ok:
		if vote, valid := checkResult(r); !valid {
			return vote, nil
		}
		return m.savePrepared(ctx, w, r.body)
	case refused:
		return participant.Aborted(pb.Reason_APPLICATION, r.message()), m.recordFailedTry(w.Ref, t, r)
	case unknown, unsent:
	}
	if err := m.recordFailedTry(w.Ref, t, r); err != nil {
		return participant.Vote{}, err
	}
	if r.unavailable() {
		return participant.Vote{}, participant.Unavailable(r.err)
	}
	return participant.Vote{}, participant.Transient(r.err)
}

// recordFailedTry drops the reservation if r proves that the service has none. It marks the reservation as
// Failed if r proves only that no try is still running.
func (m *Manager) recordFailedTry(ref participant.Ref, t pendingTry, r reply) error {
	switch {
	case t.first && (r.answer == unsent || r.answer == refused):
		return m.drop(ref)
	case t.noneInFlight && (r.answer == unsent || r.reservedNothing()):
		return m.update(ref.ID, func(r *record, _ rpc.Attempt) (bool, error) {
			r.findOpen(ref).Failed = true
			return true, nil
		})
	}
	return nil
}

// pendingTry is a try that may be sent, unless key is empty.
type pendingTry struct {
	key          string
	first        bool // no try was sent with this key before
	noneInFlight bool // all earlier tries are known to have failed
}

// openReservation durably records the key for w's try (I1). If no try is needed, it returns the vote instead.
func (m *Manager) openReservation(w participant.Work) (t pendingTry, vote participant.Vote, err error) {
	cluster := m.db.Binding().ClusterID
	err = m.update(w.ID, func(r *record, floor rpc.Attempt) (bool, error) {
		v := r.entry.OnPrepare(w.Ref, floor)
		switch v.Step {
		case participant.Execute:
			var changed bool
			t, vote, changed = r.openReservation(w, m.key(cluster, w.Ref))
			return changed, nil
		case participant.Repeat:
			vote = participant.Prepared(r.entry.Held.Result)
			return false, nil
		case participant.TakeOver:
			vote = participant.Prepared(r.entry.Held.Result)
			r.entry = v.Entry.Inherit(w.Priority)
			return true, nil
		}
		vote = participant.Aborted(v.Code, v.Reason)
		r.entry = v.Entry
		return v.Store, nil
	})
	return t, vote, err
}

// openReservation reuses an open reservation for the same payload, even an older attempt's, or adds one for key.
func (r *record) openReservation(w participant.Work, key string) (t pendingTry, vote participant.Vote, changed bool) {
	for _, o := range r.Open {
		switch {
		case w.Attempt.Less(o.Ref.Attempt):
			return t, participant.Aborted(pb.Reason_SUPERSEDED, "the newer attempt "+o.Ref.Attempt.String()+" is in progress"), false
		case o.Cancelled && o.Ref == w.Ref:
			return t, participant.Aborted(pb.Reason_SUPERSEDED, "the reservation of this attempt is being cancelled"), false
		}
	}
	for i, o := range r.Open {
		if !o.Cancelled && o.Ref.Digest == w.Digest {
			r.Open[i].Ref, r.Open[i].Failed = w.Ref, false
			return pendingTry{key: o.Key, noneInFlight: o.Failed}, vote, o.Ref != w.Ref || o.Failed
		}
	}
	r.Open = append(r.Open, reservation{Ref: w.Ref, Key: key})
	return pendingTry{key: key, first: true, noneInFlight: true}, vote, true
}

// key returns the reservation key of ref. It is unique across clusters and participants (P16).
func (m *Manager) key(cluster string, ref participant.Ref) string {
	return fmt.Sprintf("%s/%s/%s/%s/%s", url.PathEscape(cluster), m.name, url.PathEscape(ref.ID), ref.Attempt, hex.EncodeToString(ref.Digest[:]))
}

// checkResult reports whether the body of a successful try is a valid result. If not, it returns an ABORTED
// vote, and the reservation stays open until it is cancelled.
func checkResult(r reply) (vote participant.Vote, valid bool) {
	switch {
	case len(r.body) > fsm.MaxResultBytes:
		return participant.Aborted(pb.Reason_INVALID, fmt.Sprintf("the service's answer to try: at most %d bytes", fsm.MaxResultBytes)), false
	case len(r.body) > 0 && !json.Valid(r.body):
		return participant.Aborted(pb.Reason_INVALID, fmt.Sprintf("the service's answer to try is not JSON: %q; answer without a body if there is no result", sanitize(r.body, maxQuotedBytes))), false
	}
	return vote, true
}

// savePrepared makes the vote durable. It calls OnPrepare inside the write that prepares the branch (P6).
func (m *Manager) savePrepared(ctx context.Context, w participant.Work, result []byte) (participant.Vote, error) {
	if ctx.Err() != nil {
		return participant.Aborted(pb.Reason_TIMEOUT, "the prepare budget expired before the reservation could be recorded"), nil
	}
	var vote participant.Vote
	err := m.update(w.ID, func(r *record, floor rpc.Attempt) (bool, error) {
		v := r.entry.OnPrepare(w.Ref, floor)
		o := r.findOpen(w.Ref)
		switch {
		case v.Step != participant.Execute:
			vote = participant.Aborted(v.Code, v.Reason)
			return false, nil
		case o == nil || o.Cancelled:
			return false, fmt.Errorf("transaction %s attempt %s: its open reservation is gone", w.ID, w.Attempt)
		}
		vote = participant.Prepared(result)
		r.Key = o.Key
		r.removeOpen(w.Ref)
		r.entry = v.Entry.Hold(w, result)
		return true, nil
	})
	return vote, err
}

// drop removes an open reservation that the service is known not to have.
func (m *Manager) drop(ref participant.Ref) error {
	return m.update(ref.ID, func(r *record, _ rpc.Attempt) (bool, error) {
		r.removeOpen(ref)
		return true, nil
	})
}

package kv

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/store"
)

// Commit applies the changes of a prepared branch and releases its locks.
func (s *Store) Commit(_ context.Context, ref participant.Ref) (participant.Settlement, error) {
	return s.settle(ref, true)
}

// Rollback discards a prepared branch, or stores a tombstone.
func (s *Store) Rollback(_ context.Context, ref participant.Ref) (participant.Settlement, error) {
	return s.settle(ref, false)
}

func (s *Store) settle(ref participant.Ref, commit bool) (participant.Settlement, error) {
	s.markDecided(ref)
	var v participant.SettleVerdict
	apply := func(tx *store.Tx) error {
		r, err := getRecord(tx, ref.ID)
		if err != nil {
			return err
		}
		if v = r.entry.OnRollback(ref); commit {
			v = r.entry.OnCommit(ref)
		}
		if v.Step != participant.Apply && v.Step != participant.Tombstone {
			return nil
		}
		if v.Step == participant.Apply && commit {
			if err := applyRedo(tx, r.Redo); err != nil {
				return err
			}
		}
		return putRecord(tx, ref.ID, record{v.Entry, r.tail})
	}
	err := s.db.Update(apply, func() {
		if v.Step == participant.Apply {
			s.release(ref.ID)
		}
	})
	if err != nil {
		return participant.Settlement{}, err
	}
	return participant.Settlement{Settled: v.Settled, Message: v.Message}, nil
}

// markDecided allows branches of any age to wait for the locks of ref, whose decision has arrived.
func (s *Store) markDecided(ref participant.Ref) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if b := s.held[ref.ID]; b != nil && b.held.Ref == ref {
		s.locks.markDecided(b.owner)
	}
}

// release removes a durably settled branch and releases its locks (I1). It runs in the committer.
func (s *Store) release(id string) {
	s.mu.Lock()
	b := s.held[id]
	delete(s.held, id)
	s.mu.Unlock()
	s.locks.Release(b.owner)
}

// Held returns the prepared branches, oldest attempt first.
func (s *Store) Held(context.Context) ([]participant.PreparedBranch, error) {
	if err := s.db.Failure(); err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	held := make([]participant.PreparedBranch, 0, len(s.held))
	for _, b := range s.held {
		held = append(held, b.held)
	}
	slices.SortFunc(held, func(a, b participant.PreparedBranch) int { return a.Attempt.Compare(b.Attempt) })
	return held, nil
}

package store

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/participant/resource"
)

// track updates s.held from the durable record of id.
func (s *Store) track(id string, h *resource.HeldBranch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if h == nil {
		delete(s.held, id)
	} else {
		s.held[id] = h.Branch(id, cmp.Or(s.held[id].Since, time.Now()))
	}
}

// Held returns the prepared branches, oldest attempt first.
func (s *Store) Held(context.Context) ([]resource.PreparedBranch, error) {
	if err := s.Failure(); err != nil {
		return nil, err
	}
	s.mu.Lock()
	held := slices.Collect(maps.Values(s.held))
	s.mu.Unlock() // the committer must not wait for the sort
	slices.SortFunc(held, func(a, b resource.PreparedBranch) int { return a.Attempt.Compare(b.Attempt) })
	return held, nil
}

// Finished returns at most limit finished branches. Each call continues after the previous one and wraps
// around, so branches that must stay do not hide the others.
func (s *Store) Finished(_ context.Context, limit int) ([]resource.Ref, error) {
	s.finishedMu.Lock()
	defer s.finishedMu.Unlock()
	var refs []resource.Ref
	// collect adds the branches of the ids after s.finishedAfter, up to the id last unless that is empty.
	collect := func(tx *Tx, last string) error {
		return tx.scan(spaceJournal, s.finishedAfter+"\x00", func(id string, b []byte) (bool, error) {
			if len(refs) >= limit || last != "" && id > last {
				return false, nil
			}
			r, err := tx.decodeRecord(id, b)
			refs = append(refs, r.Entry.Finished()...)
			s.finishedAfter = id
			return true, err
		})
	}
	err := s.View(func(tx *Tx) error {
		start := s.finishedAfter
		if err := collect(tx, ""); err != nil || len(refs) >= limit || start == "" {
			return err
		}
		s.finishedAfter = ""
		return collect(tx, start)
	})
	return refs[:min(len(refs), max(limit, 0))], err
}

// Forget drops finished references below floor and raises the floor, in one write.
func (s *Store) Forget(_ context.Context, floor resource.Attempt, refs []resource.Ref) error {
	byID := map[string][]resource.Ref{}
	for _, r := range refs {
		byID[r.ID] = append(byID[r.ID], r)
	}
	return s.bind(func(tx *Tx, next *resource.Binding) error {
		next.Floor = resource.Newer(next.Floor, floor)
		for id, refs := range byID {
			r, err := tx.Record(id)
			if err != nil {
				return err
			}
			before := len(r.Entry.Committed) + len(r.Entry.Refused)
			r.Entry = r.Entry.Forget(floor, refs)
			if len(r.Entry.Committed)+len(r.Entry.Refused) == before {
				continue
			}
			if trim := s.options.Trim; trim != nil {
				r = trim(id, r)
			}
			if err := tx.putRecord(id, r); err != nil {
				return err
			}
		}
		return nil
	})
}

package appdb

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/participant/resource"
)

// Prepare implements resource.Manager. It accepts any payload, and keeps it as the result of the branch.
func (c *Conn) Prepare(_ context.Context, w resource.Work) (resource.Vote, error) {
	return query(c, func(s *Server) (resource.Vote, error) {
		v := s.journal[w.ID].OnPrepare(w.Ref, s.binding.Floor)
		if v.Step == resource.Execute {
			v.Entry = v.Entry.Hold(w, slices.Clone(w.Payload))
			v.MustSave = true
		}

		if now := time.Now(); v.MustSave {
			s.write(func(d *data) {
				if d.journal[w.ID] = v.Entry; v.Step != resource.Reject {
					d.payloads[string(v.Entry.Held.Result)] = Branch{State: Prepared, Since: now, Attempt: w.Attempt}
				}
			})
		}
		return v.Vote(), nil
	})
}

// Commit implements resource.Manager.
func (c *Conn) Commit(_ context.Context, ref resource.Ref) (resource.Settlement, error) {
	return c.settleSubmitted(ref, resource.JournalEntry.OnCommit, Committed)
}

// Rollback implements resource.Manager.
func (c *Conn) Rollback(_ context.Context, ref resource.Ref) (resource.Settlement, error) {
	return c.settleSubmitted(ref, resource.JournalEntry.OnRollback, RolledBack)
}

func (c *Conn) settleSubmitted(ref resource.Ref, judge func(resource.JournalEntry, resource.Ref) resource.SettleVerdict, to State) (resource.Settlement, error) {
	return query(c, func(s *Server) (resource.Settlement, error) {
		entry := s.journal[ref.ID]
		now := time.Now()
		v := judge(entry, ref)
		if v.Step == resource.Apply || v.Step == resource.Tombstone {
			s.write(func(d *data) {
				if d.journal[ref.ID] = v.Entry; v.Step == resource.Apply {
					d.payloads[string(entry.Held.Result)] = Branch{State: to, Since: now, Attempt: ref.Attempt}
				}
			})
		}
		return resource.Settlement{Settled: v.Settled, Message: v.Message}, nil
	})
}

// Held implements resource.Manager.
func (c *Conn) Held(context.Context) ([]resource.PreparedBranch, error) {
	return query(c, func(s *Server) (held []resource.PreparedBranch, _ error) {
		for id, entry := range s.journal {
			if entry.Held != nil {
				held = append(held, entry.Held.Branch(id, s.payloads[string(entry.Held.Result)].Since))
			}
		}
		slices.SortFunc(held, func(a, b resource.PreparedBranch) int { return a.Attempt.Compare(b.Attempt) })
		return held, nil
	})
}

// Finished implements resource.Manager.
func (c *Conn) Finished(_ context.Context, limit int) ([]resource.Ref, error) {
	return query(c, func(s *Server) (refs []resource.Ref, _ error) {
		for _, id := range slices.Sorted(maps.Keys(s.journal)) {
			refs = append(refs, s.journal[id].Finished()...)
		}
		return refs[:min(len(refs), limit)], nil
	})
}

// Forget implements resource.Manager.
func (c *Conn) Forget(_ context.Context, floor resource.Attempt, refs []resource.Ref) error {
	refs = slices.Clone(refs)
	return exec(c, func(s *Server) error {
		if s.admission.Watermark < c.required {
			return errBehind
		}

		s.write(func(d *data) {
			d.binding.Floor = resource.Newer(d.binding.Floor, floor)
			for _, ref := range refs {
				if d.journal[ref.ID] = d.journal[ref.ID].Forget(floor, refs); d.journal[ref.ID].IsZero() {
					delete(d.journal, ref.ID)
				}
			}
		})
		return nil
	})
}

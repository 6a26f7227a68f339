package mysql

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/sqlbranch"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// xaBranch is a row of XA RECOVER.
type xaBranch struct {
	name  string // the XID as an SQL literal
	owner pb.PreparedTransaction_Owner
	ref   participant.Ref // if it is ours
	nonce uint64          // if it is ours and interactive
	since time.Time       // when this process first saw it; the server reports no age
}

// xaRecover lists all prepared branches of the server, classified relative to owner.
func (m *Manager) xaRecover(ctx context.Context, owner *sqlbranch.Owner) (list []xaBranch, err error) {
	err = each(ctx, m.control, func(rows *sql.Rows) error {
		var format int64
		var global, branch int
		var data []byte
		if err := rows.Scan(&format, &global, &branch, &data); err != nil {
			return err
		}
		if global < 0 || branch < 0 || global+branch != len(data) {
			return fmt.Errorf("XA RECOVER returned an XID of %d bytes with part lengths %d and %d", len(data), global, branch)
		}
		p := xaBranch{name: xidLiteral(data[:global], data[global:], format)}
		p.ref, p.owner = owner.ParseXID(data[:global], data[global:])
		if p.owner == sqlbranch.Foreign {
			p.nonce, p.owner = owner.ParseOpenXID(data[:global], data[global:])
			p.ref.ID = string(data[:global])
		}
		list = append(list, p)
		return nil
	}, "XA RECOVER")
	if err == nil {
		m.firstSeen.fill(list)
	}
	return list, err
}

// prepared is xaRecover for this participant. It reads the attempt and digest of interactive branches from their
// entry rows, and leaves out those that were rolled back meanwhile. If id is set, it lists only that id.
func (m *Manager) prepared(ctx context.Context, id string) (list []xaBranch, err error) {
	all, err := m.xaRecover(ctx, m.owner.Load())
	for _, p := range all {
		if id != "" && (p.owner != sqlbranch.Ours || p.ref.ID != id) {
			continue
		}
		if p.nonce != 0 {
			row, err := m.readUncommitted(ctx, p.ref.ID)
			if err != nil {
				return nil, err
			}
			if row.nonce != p.nonce {
				continue
			}
			if p.ref = row.branch; p.ref.ID == "" { // this process has not seen the binding yet
				p.owner = sqlbranch.OtherCluster
			}
		}
		list = append(list, p)
	}
	return list, err
}

// firstSeen remembers when this process first saw each prepared branch.
type firstSeen struct {
	mu sync.Mutex // guards at
	at map[string]time.Time
}

func (f *firstSeen) fill(list []xaBranch) {
	f.mu.Lock()
	defer f.mu.Unlock()
	next, now := make(map[string]time.Time, len(list)), time.Now()
	for i, p := range list {
		at, seen := f.at[p.name]
		if !seen {
			at = now
		}
		next[p.name], list[i].since = at, at
	}
	f.at = next
}

// list returns the prepared branches of the participant with this id.
func (m *Manager) list(ctx context.Context, id string) ([]participant.Ref, error) {
	all, err := m.prepared(ctx, id)
	var refs []participant.Ref
	for _, p := range all {
		if p.owner == sqlbranch.Ours {
			refs = append(refs, p.ref)
		}
	}
	return refs, err
}

// Held lists the prepared branches under their current attempts, oldest attempt first.
func (m *Manager) Held(ctx context.Context) ([]participant.PreparedBranch, error) {
	kept := m.sessions.branches()
	all, err := m.prepared(ctx, "")
	if err != nil {
		return nil, wrap("held", err)
	}
	overlays := map[string]*sqlbranch.Overlay{} // there are few
	err = m.eachPair(ctx, "SELECT id, body FROM concordat_overlay WHERE participant = '"+m.options.Name+"'", func(id, body string) (err error) {
		overlays[id], err = sqlbranch.DecodeOverlay(id, []byte(body))
		return err
	})
	if err != nil {
		return nil, wrap("held", err)
	}
	held := []participant.PreparedBranch{}
	for _, p := range all {
		if p.owner != sqlbranch.Ours {
			continue
		}
		kept = slices.DeleteFunc(kept, func(ref participant.Ref) bool { return ref == p.ref })
		ref := p.ref
		if o := overlays[ref.ID]; o != nil && o.Branch == ref {
			ref = o.Current()
		}
		held = append(held, participant.PreparedBranch{Ref: ref, Priority: ref.Attempt, Since: p.since, Interactive: p.nonce != 0})
		m.sessions.record(ref)
	}
	for _, ref := range kept { // settled by other processes
		m.sessions.drop(ref)
	}
	slices.SortFunc(held, func(a, b participant.PreparedBranch) int { return a.Attempt.Compare(b.Attempt) })
	return held, nil
}

// Finished lists up to limit finished references. Successive calls cycle through the journal.
func (m *Manager) Finished(ctx context.Context, limit int) (refs []participant.Ref, err error) {
	after, _ := m.finishedAfter.Load().(string)
	n, last := 0, after
	err = each(ctx, m.control, func(rows *sql.Rows) error {
		n++
		var entry, overlay []byte
		if err := rows.Scan(&last, &entry, &overlay); err != nil {
			return err
		}
		var s snapshot
		if err := s.decode(last, entry, overlay, nil); err != nil {
			return err
		}
		if o := s.found.Overlay; o != nil && !sqlbranch.ProvesCommit(s.found.Entry, o.Branch) {
			// Assume that the branch is still prepared, to avoid an XA RECOVER.
			s.found.Held = []participant.Ref{o.Branch}
			s.merged = sqlbranch.Merge(s.found)
		}
		refs = append(refs, s.merged.Entry.Finished()...)
		return nil
	}, "SELECT e.id, e.body, o.body FROM concordat_entry e LEFT JOIN concordat_overlay o USING (participant, id)"+
		" WHERE e.participant = ? AND e.id > ? ORDER BY e.id LIMIT ?", m.options.Name, after, limit)
	if err != nil {
		return nil, wrap("finished", err)
	}
	if n < limit {
		last = "" // wrap around
	}
	m.finishedAfter.Store(last)
	if n == 0 && after != "" {
		return m.Finished(ctx, limit)
	}
	return refs[:min(len(refs), limit)], nil
}

// Forget drops finished references below floor and raises the floor, in one write.
func (m *Manager) Forget(ctx context.Context, floor rpc.Attempt, refs []participant.Ref) error {
	byID := map[string][]participant.Ref{}
	for _, r := range refs {
		byID[r.ID] = append(byID[r.ID], r)
	}
	branches, err := m.prepared(ctx, "")
	if err != nil {
		return wrap("forget", err)
	}
	err = m.write(ctx, func(tx *sql.Tx) error {
		for _, id := range slices.Sorted(maps.Keys(byID)) {
			if err := m.forgetID(ctx, tx, id, branches, floor, byID[id]); err != nil {
				return err
			}
		}
		// Raise the floor last, to hold the lock on the participant's row only briefly.
		var id participant.Identity
		if err := readIdentity(tx.QueryRowContext(ctx, selectIdentity, m.options.Name), &id); err != nil {
			return err
		}
		id.Binding.Floor = floor
		return m.bind(ctx, tx, id.Binding)
	})
	return wrap("forget", err)
}

// forgetID drops references of one id: in its overlay if it has a prepared branch, otherwise in its entry.
func (m *Manager) forgetID(ctx context.Context, tx *sql.Tx, id string, branches []xaBranch, floor rpc.Attempt, refs []participant.Ref) error {
	for _, b := range branches {
		if b.owner == sqlbranch.Ours && b.ref.ID == id {
			s, err := m.read(ctx, id, []participant.Ref{b.ref})
			if err != nil {
				return err
			}
			return m.changeOverlayIn(ctx, tx, s, b.ref, func(o sqlbranch.Overlay) sqlbranch.Overlay { return o.Forget(floor, refs) })
		}
	}
	return m.updateIn(ctx, tx, id, func(s snapshot) (participant.JournalEntry, bool) { return s.merged.Entry.Forget(floor, refs), true })
}

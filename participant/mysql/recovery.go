package mysql

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// xaBranch is a row of XA RECOVER.
type xaBranch struct {
	name        string // the XID as an SQL literal
	owner       pb.PreparedTransaction_Owner
	application receipt.Branch // if it is one
	ref         resource.Ref   // if it is a submitted branch of ours
	since       time.Time      // when this process first saw it; the server reports no age
}

// xaRecover lists all prepared branches of the server, classified relative to owner.
func (m *manager) xaRecover(ctx context.Context, owner *sqlbranch.Owner) (list []xaBranch, err error) {
	var format int64
	var global, branch int
	var data []byte
	err = each(ctx, m.control, "XA RECOVER", []any{&format, &global, &branch, &data}, func() error {
		if global < 0 || branch < 0 || global+branch != len(data) {
			return fmt.Errorf("XA RECOVER returned an XID of %d bytes with part lengths %d and %d", len(data), global, branch)
		}
		p := xaBranch{name: xidLiteral(data[:global], data[global:], format)}
		p.ref, p.owner = owner.ParseXID(data[:global], data[global:])
		if b, ok := receipt.ParseBranch(string(data[:global]) + ":" + string(data[global:])); ok && global == len(b.ID+":"+b.Run) {
			p.application = b
			p.owner = owner.Whose(b)
			p.name = fmt.Sprintf("'%s','%s',%d", data[:global], data[global:], format)
		}
		m.checkFormat(p.name, format)
		list = append(list, p)
		return nil
	})
	if err == nil {
		m.firstSeen.fill(list)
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
	next := make(map[string]time.Time, len(list))
	now := time.Now()
	for i, p := range list {
		at := cmp.Or(f.at[p.name], now)
		next[p.name] = at
		list[i].since = at
	}
	f.at = next
}

// ownRefs returns this participant's prepared branches of a transaction id.
func (m *manager) ownRefs(ctx context.Context, id string) ([]resource.Ref, error) {
	// A prepared branch has written its entry row. So most rollbacks need no XA RECOVER, which can crash MySQL 9.
	if row, err := m.readUncommitted(ctx, id); err != nil || row.branch == (resource.Ref{}) {
		return nil, err
	}
	list, err := m.ownBranches(ctx)
	return sqlbranch.ByID(maps.Keys(list))[id], err
}

// ownBranches lists this participant's submitted branches.
func (m *manager) ownBranches(ctx context.Context) (sqlbranch.Listing, error) {
	list := sqlbranch.Listing{}
	all, err := m.xaRecover(ctx, m.owner.Load())
	for _, p := range all {
		if p.ref.ID != "" {
			list[p.ref] = p.since
		}
	}
	return list, err
}

// Held lists the prepared branches under their current attempts, oldest attempt first.
func (m *manager) Held(ctx context.Context) (held []resource.PreparedBranch, err error) {
	preparedHere := m.preparedHere.list()
	err = m.known.Refresh(func(add func(sqlbranch.Prepared)) error {
		list, err := m.ownBranches(ctx)
		if err != nil {
			return err
		}
		for _, ref := range preparedHere {
			if _, listed := list[ref]; !listed { // settled by another process
				m.preparedHere.remove(ref)
			}
		}
		overlays, err := m.overlays(ctx, m.control)
		if err == nil {
			held, err = list.Held(overlays)
		}
		for _, p := range held {
			add(sqlbranch.Prepared{Ref: p.Ref})
		}
		return err
	})
	return held, wrap("held", err)
}

// overlays returns all overlays by id. There are few.
func (m *manager) overlays(ctx context.Context, db querier) (map[string][]byte, error) {
	return mapping[[]byte](ctx, db, "SELECT id, body FROM concordat_overlay WHERE participant = ?", m.options.Name)
}

// Finished lists up to limit finished references. Successive calls cycle through the journal.
func (m *manager) Finished(ctx context.Context, limit int) ([]resource.Ref, error) {
	const page = "SELECT e.id, e.body, o.body FROM concordat_entry e LEFT JOIN concordat_overlay o USING (participant, id)" +
		" WHERE e.participant = ? AND e.id > ? ORDER BY e.id LIMIT ?"
	return m.finished.Finished(limit, func(after string, dest []any, add func() error) error {
		return wrap("finished", each(ctx, m.control, page, dest, add, m.options.Name, after, limit))
	})
}

// Forget drops finished references below floor and raises the floor, in one write.
func (m *manager) Forget(ctx context.Context, floor rpc.Attempt, refs []resource.Ref) error {
	byID := sqlbranch.ByID(slices.Values(refs))
	list, err := m.ownBranches(ctx)
	if err != nil {
		return wrap("forget", err)
	}
	prepared := sqlbranch.ByID(maps.Keys(list))

	write := m.deleteEvidence
	if onlyRaisesFloor := len(refs) == 0; onlyRaisesFloor {
		write = m.write
	}
	err = write(ctx, func(tx *sql.Tx) error {
		idle := slices.DeleteFunc(slices.Sorted(maps.Keys(byID)), func(id string) bool { return len(prepared[id]) > 0 })
		for ids := range slices.Chunk(idle, maxKeys) {
			if err := m.deleteEntries(ctx, tx, ids, floor, byID); err != nil {
				return err
			}
		}
		for _, id := range slices.Sorted(maps.Keys(byID)) {
			if err := m.forgetID(ctx, tx, id, prepared[id], floor, byID[id]); err != nil {
				return err
			}
		}
		// Raise the floor last, to hold the lock on the participant's row only briefly.
		id, err := m.readIdentity(ctx, tx, "")
		if err != nil {
			return err
		}
		id.Binding.Floor = floor
		return m.bind(ctx, tx, id.Binding)
	})
	return wrap("forget", err)
}

// deleteEntries is the fast path of forgetID, for ids that have no overlay and whose entries become empty. It removes
// those ids from refs.
func (m *manager) deleteEntries(ctx context.Context, tx *sql.Tx, ids []string, floor rpc.Attempt, refs map[string][]resource.Ref) error {
	const on = " ON participant = ? AND id = wanted"
	var empty []string
	var id string
	var body []byte
	err := each(ctx, tx, "SELECT id, body"+byKey("concordat_entry", ids)+on+" FOR UPDATE", []any{&id, &body}, func() error {
		view, err := sqlbranch.Decode(id, body, nil)
		if view.Entry.Forget(floor, refs[id]).IsZero() {
			empty = append(empty, id)
		}
		return err
	}, m.options.Name)
	if err != nil {
		return err
	}
	overlays, err := m.overlays(ctx, tx) // after the locks
	if empty = slices.DeleteFunc(empty, func(id string) bool { return overlays[id] != nil }); err != nil || len(empty) == 0 {
		return err
	}
	for _, id := range empty {
		delete(refs, id)
	}
	return execOn(ctx, tx, "DELETE concordat_entry"+byKey("concordat_entry", empty)+on, m.options.Name)
}

// forgetID drops references of one id: in its overlay if it has a prepared branch, otherwise in its entry.
func (m *manager) forgetID(ctx context.Context, tx *sql.Tx, id string, prepared []resource.Ref, floor rpc.Attempt, refs []resource.Ref) error {
	if len(prepared) > 0 {
		s, err := m.read(ctx, id, prepared)
		if err != nil {
			return err
		}
		if s.Entry.Held != nil { // not committed since it was listed
			return m.replaceOverlay(ctx, tx, s.Overlay, s.BranchOverlay().Forget(floor, refs))
		}
	}
	return m.update(ctx, tx, id, func(e resource.JournalEntry) resource.JournalEntry { return e.Forget(floor, refs) })
}

package mysql

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

// ownRefs returns this participant's prepared branches of a transaction id.
func (m *manager) ownRefs(ctx context.Context, id string) ([]resource.Ref, error) {
	// A prepared branch has written its entry row, and has not committed it. So most calls need no XA RECOVER.
	if unfinished, err := m.unfinishedBranches(ctx, []string{id}); err != nil || len(unfinished) == 0 {
		return nil, err
	}

	all, err := m.xaRecover(ctx, m.owner.Load())
	return sqlbranch.ByID(maps.Keys(submitted(all)))[id], err
}

// submitted returns this participant's submitted branches among all.
func submitted(all []xaBranch) sqlbranch.Listing {
	list := sqlbranch.Listing{}
	for _, p := range all {
		if p.ref.ID != "" {
			list[p.ref] = p.since
		}
	}
	return list
}

// recoverSubmitted lists this participant's submitted branches with sharedRecover.
func (m *manager) recoverSubmitted(ctx context.Context, since time.Time) (sqlbranch.Listing, error) {
	all, err := m.sharedRecover(ctx, since)
	return submitted(all), err
}

// unfinishedBranches returns the submitted branches of ids that are running or prepared, according to their entries.
func (m *manager) unfinishedBranches(ctx context.Context, ids []string) ([]resource.Ref, error) {
	if len(ids) == 0 {
		return nil, nil
	}

	keys := make([]string, len(ids))
	for i, id := range ids {
		keys[i] = fmt.Sprintf("X'%x'", id)
	}
	rows, err := m.readUncommittedRows(ctx, "concordat_entry", "participant = ? AND id IN ("+strings.Join(keys, ",")+")", m.options.Name)
	return m.branchesOfEntries(rows), err
}

func (m *manager) branchesOfEntries(rows uncommittedRows) (branches []resource.Ref) {
	for name := range rows.branches {
		if branch := m.parseBranchName([]byte(name)); branch.ID != "" {
			branches = append(branches, branch)
		}
	}
	return branches
}

// inDoubtAfter is how long preparedAmong waits for a branch to end.
const inDoubtAfter = 500 * time.Millisecond

// preparedAmong lists those of the unfinished branches that are prepared, and perhaps other prepared branches.
//
// An entry does not tell whether its branch is running or prepared. Unless this process has prepared the branch, only
// XA RECOVER does. But a healthy branch ends within moments, and then need not be listed, so this waits for that first.
func (m *manager) preparedAmong(ctx context.Context, unfinished []resource.Ref) (sqlbranch.Listing, error) {
	waiting, cancel := context.WithTimeout(ctx, inDoubtAfter)
	defer cancel()

	for try := range retry.Tries(waiting, 5*time.Millisecond, 100*time.Millisecond) {
		if try > 1 {
			latest, err := m.unfinishedBranches(ctx, slices.Collect(maps.Keys(sqlbranch.ByID(slices.Values(unfinished)))))
			if errorNumber(err) == errLockTimeout {
				break
			}
			if err != nil {
				return nil, err
			}
			unfinished = slices.DeleteFunc(unfinished, func(branch resource.Ref) bool { return !slices.Contains(latest, branch) })
		}

		if list := m.preparedHere.among(unfinished); len(list) == len(unfinished) {
			return list, nil
		}
	}
	return m.recoverSubmitted(ctx, time.Now())
}

// allPrepared lists this participant's prepared submitted branches. It may omit one that is prepared, or ends, during
// the call.
func (m *manager) allPrepared(ctx context.Context) (sqlbranch.Listing, error) {
	start := time.Now()
	rows, scanned, err := m.scan(ctx, "concordat_entry", &m.entryScans)
	if err != nil {
		return nil, err
	}
	if !scanned {
		return m.recoverSubmitted(ctx, start)
	}

	// After a start, a restart or a failover, recovery asks the server itself. A damaged copy may have a branch without its row.
	if m.recoveredOn.Load() != rows.instance {
		list, err := m.recoverSubmitted(ctx, time.Now())
		if err == nil {
			m.recoveredOn.Store(rows.instance)
		}
		return list, err
	}
	return m.preparedAmong(ctx, m.branchesOfEntries(rows))
}

// preparedOf is like allPrepared, but needs to list only the branches of ids.
func (m *manager) preparedOf(ctx context.Context, ids []string) (sqlbranch.Listing, error) {
	if m.server.MariaDB {
		return m.recoverSubmitted(ctx, time.Now())
	}

	unfinished, err := m.unfinishedBranches(ctx, ids)
	if err != nil {
		return nil, err
	}
	return m.preparedAmong(ctx, unfinished)
}

// Held lists the prepared branches under their current attempts, oldest attempt first.
func (m *manager) Held(ctx context.Context) (held []resource.PreparedBranch, err error) {
	preparedHere := m.preparedHere.list()
	err = m.known.Refresh(func(add func(sqlbranch.Prepared)) error {
		list, err := m.allPrepared(ctx)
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
	list, err := m.preparedOf(ctx, slices.Collect(maps.Keys(byID)))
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

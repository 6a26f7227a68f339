package postgres

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/sqlbranch"
	"github.com/concordat-tx/concordat/rpc"
)

// preparedXact is a branch in pg_prepared_xacts. age is measured by the database's clock.
type preparedXact struct {
	branch participant.Ref
	age    time.Duration
}

// list returns this participant's prepared branches and updates s.prepared.
func (s *Store) list(ctx context.Context, conn *pgx.Conn) (list []preparedXact, err error) {
	owner, missing := s.owner(), s.prepared.ids()
	rows, _ := conn.Query(ctx, `SELECT gid, extract(epoch FROM clock_timestamp() - prepared)::float8, transaction::text::bigint,
	pg_snapshot_xmax(pg_current_snapshot())::text::bigint FROM pg_catalog.pg_prepared_xact()
WHERE starts_with(gid, $1) AND dbid = `+sqlThisDatabase, owner.GIDPrefix())
	var gid string
	var seconds float64
	var xid, next uint64
	found := map[string]bool{}
	_, err = pgx.ForEachRow(rows, []any{&gid, &seconds, &xid, &next}, func() error {
		if ref, whose := owner.ParseGID(gid); whose == sqlbranch.Ours {
			s.prepared.add(ref, widen(uint32(xid), next))
			found[ref.ID] = true
			list = append(list, preparedXact{ref, max(0, time.Duration(seconds*float64(time.Second)))})
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("list the prepared transactions: %w", err)
	}
	s.prepared.markGone(slices.DeleteFunc(missing, func(id string) bool { return found[id] }))
	return list, nil
}

// Held lists every prepared branch that is not settled, oldest first.
func (s *Store) Held(ctx context.Context) (held []participant.PreparedBranch, err error) {
	err = s.withControl(ctx, func(conn *pgx.Conn) error {
		list, err := s.list(ctx, conn)
		if err != nil || len(list) == 0 {
			return err
		}
		var ids []string
		for _, p := range list {
			ids = append(ids, p.branch.ID)
		}
		batch := &pgx.Batch{}
		overlays := s.queueBodies(batch, sqlOverlays, ids)
		var locks []int64
		batch.Queue(sqlPreparedLocks).QueryRow(func(row pgx.Row) error { return row.Scan(&locks) })
		if err := conn.SendBatch(ctx, batch).Close(); err != nil {
			return fmt.Errorf("read overlays: %w", err)
		}
		now := time.Now()
		for _, p := range list {
			f := sqlbranch.State{Held: []participant.Ref{p.branch}}
			if err := f.Decode(p.branch.ID, nil, overlays[p.branch.ID]); err != nil {
				return err
			}
			ref := p.branch
			ref.Attempt = sqlbranch.Merge(f).Entry.Held.Attempt
			held = append(held, participant.PreparedBranch{
				Ref: ref, Priority: ref.Attempt, Since: now.Add(-p.age), Interactive: slices.Contains(locks, s.owner().OpenLockKey(ref.ID)),
			})
		}
		slices.SortFunc(held, func(a, b participant.PreparedBranch) int {
			return cmp.Or(a.Attempt.Compare(b.Attempt), strings.Compare(a.ID, b.ID))
		})
		return nil
	})
	return held, err
}

// sqlPage reads a page of entries and overlays, ordered by id.
const sqlPage = `SELECT id, e.body AS entry, o.body AS overlay
FROM (SELECT id, body FROM concordat.entry WHERE participant = $1 AND id > $2 ORDER BY id LIMIT $3) e
FULL JOIN (SELECT id, body FROM concordat.overlay WHERE participant = $1 AND id > $2 ORDER BY id LIMIT $3) o USING (id)
ORDER BY id LIMIT $3`

// Finished lists up to limit finished references. Successive calls cycle through the journal.
func (s *Store) Finished(ctx context.Context, limit int) (refs []participant.Ref, err error) {
	s.finishedMu.Lock()
	defer s.finishedMu.Unlock()
	err = s.withControl(ctx, func(conn *pgx.Conn) error {
		list, err := s.list(ctx, conn)
		if err != nil {
			return err
		}
		held := map[string][]participant.Ref{}
		for _, p := range list {
			held[p.branch.ID] = append(held[p.branch.ID], p.branch)
		}
		for again := s.finishedAfter != ""; ; again = false {
			rows, _ := conn.Query(ctx, sqlPage, s.options.Name, s.finishedAfter, limit)
			page, err := pgx.CollectRows(rows, pgx.RowToStructByPos[struct {
				ID             string
				Entry, Overlay []byte
			}])
			if err != nil {
				return fmt.Errorf("read the journal: %w", err)
			}
			for _, r := range page {
				f := sqlbranch.State{Held: held[r.ID]}
				if err := f.Decode(r.ID, r.Entry, r.Overlay); err != nil {
					return err
				}
				refs = append(refs, sqlbranch.Merge(f).Entry.Finished()...)
				s.finishedAfter = r.ID
			}
			if len(page) < limit {
				s.finishedAfter = "" // wrap around
			}
			if len(page) > 0 || !again {
				return nil
			}
		}
	})
	return refs[:min(len(refs), limit)], err
}

// Forget drops finished references below floor and raises the floor, in one transaction. If a prepared branch
// has the entry locked, the references are recorded in its overlay afterwards.
func (s *Store) Forget(ctx context.Context, floor rpc.Attempt, refs []participant.Ref) error {
	byID := map[string][]participant.Ref{}
	for _, r := range refs {
		byID[r.ID] = append(byID[r.ID], r)
	}
	var held []preparedXact
	err := s.withControl(ctx, func(conn *pgx.Conn) error {
		err := s.options.around(func() error {
			return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error { return s.forgetFree(ctx, tx, floor, byID) })
		})
		if err == nil && len(byID) > 0 {
			held, err = s.list(ctx, conn)
		}
		return err
	})
	for _, p := range held {
		if err == nil && byID[p.branch.ID] != nil {
			err = s.forgetHeld(ctx, floor, p.branch.ID, byID[p.branch.ID])
		}
	}
	return err
}

// forgetFree raises the floor, drops references from unlocked entries, and removes their ids from byID.
func (s *Store) forgetFree(ctx context.Context, tx pgx.Tx, floor rpc.Attempt, byID map[string][]participant.Ref) error {
	name, ids := s.options.Name, slices.Sorted(maps.Keys(byID))
	lock := &pgx.Batch{}
	lock.Queue(`UPDATE concordat.participant SET floor = $2 WHERE name = $1 AND floor < $2`, name, sqlbranch.EncodeAttempt(floor))
	entries := s.queueBodies(lock, sqlLockEntries, ids)
	overlays := s.queueBodies(lock, sqlOverlays, ids) // in a statement after the lock
	if err := tx.SendBatch(ctx, lock).Close(); err != nil {
		return fmt.Errorf("raise the floor and lock the entries: %w", err)
	}
	batch := &pgx.Batch{}
	var gone, folded []string
	for id, entry := range entries {
		var f sqlbranch.State
		if err := f.Decode(id, entry, overlays[id]); err != nil {
			return err
		}
		if e := sqlbranch.Merge(f).Entry.Forget(floor, byID[id]); e.IsZero() {
			gone = append(gone, id)
		} else {
			batch.Queue(sqlUpdateEntry, name, id, sqlbranch.EncodeEntry(e))
		}
		if f.Overlay != nil {
			folded = append(folded, id)
		}
		delete(byID, id)
	}
	// Most entries are deleted, so one statement deletes them all.
	batch.Queue(sqlDeleteEntries, name, gone)
	batch.Queue(sqlDeleteOverlays, name, folded)
	if err := tx.SendBatch(ctx, batch).Close(); err != nil {
		return fmt.Errorf("forget: %w", err)
	}
	return nil
}

// forgetHeld records forgotten references in the overlay of a prepared branch.
func (s *Store) forgetHeld(ctx context.Context, floor rpc.Attempt, id string, refs []participant.Ref) error {
	return s.withID(ctx, id, func(conn *pgx.Conn, f sqlbranch.State) error {
		m := sqlbranch.Merge(f)
		if m.Entry.Held == nil {
			return nil // settled concurrently; Finished will list the references again
		}
		return s.putOverlay(ctx, conn, sqlbranch.OverlayFor(f.Overlay, m.Branch).Forget(floor, refs))
	})
}

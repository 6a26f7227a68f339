package postgres

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

// sqlList returns gid, age by the database's clock, 32-bit xid, and a recent full xid for widen.
const sqlList = `SELECT gid, extract(epoch FROM clock_timestamp() - prepared)::float8, transaction::text::bigint,
	pg_snapshot_xmax(pg_current_snapshot())::text::bigint FROM ` + sqlPreparedHere + `
WHERE starts_with(gid, $1)`

// list returns this participant's prepared branches, and updates s.prepared.
func (s *store) list(ctx context.Context, conn *pgx.Conn) (sqlbranch.Listing, error) {
	list := sqlbranch.Listing{}
	owner := s.owner()
	err := s.prepared.Refresh(func(add func(sqlbranch.Prepared)) error {
		var gid string
		var seconds float64
		var xid, next uint64
		rows, _ := conn.Query(ctx, sqlList, owner.GIDPrefix())
		_, err := pgx.ForEachRow(rows, []any{&gid, &seconds, &xid, &next}, func() error {
			if ref, whose := owner.ParseGID(gid); whose == sqlbranch.Ours {
				add(sqlbranch.Prepared{Ref: ref, XID: widen(uint32(xid), next)})
				age := max(0, time.Duration(seconds*float64(time.Second)))
				list[ref] = time.Now().Add(-age)
			}
			return nil
		})
		return err
	})
	return list, wrap("list the prepared transactions", err)
}

// widen extends a 32-bit xid to 64 bits, given a full xid less than 2^31 away.
func widen(low uint32, near uint64) uint64 {
	return near + uint64(int64(int32(low-uint32(near))))
}

// Held lists every prepared branch that is not settled, oldest first.
func (s *store) Held(ctx context.Context) (held []resource.PreparedBranch, err error) {
	err = s.withControl(ctx, func(conn *pgx.Conn) error {
		list, err := s.list(ctx, conn)
		if err != nil || len(list) == 0 {
			return err
		}
		batch := &pgx.Batch{}
		overlays := s.queueBodies(batch, sqlOverlays, slices.Collect(maps.Keys(sqlbranch.ByID(maps.Keys(list)))))
		if err := conn.SendBatch(ctx, batch).Close(); err != nil {
			return fmt.Errorf("read overlays: %w", err)
		}
		held, err = list.Held(overlays)
		return err
	})
	return held, err
}

// sqlPage reads a page of entries and overlays, ordered by id.
const sqlPage = `SELECT id, e.body AS entry, o.body AS overlay
FROM (SELECT id, body FROM concordat.entry WHERE participant = $1 AND id > $2 ORDER BY id LIMIT $3) e
FULL JOIN (SELECT id, body FROM concordat.overlay WHERE participant = $1 AND id > $2 ORDER BY id LIMIT $3) o USING (id)
ORDER BY id LIMIT $3`

// Finished lists up to limit finished references. Successive calls cycle through the journal.
func (s *store) Finished(ctx context.Context, limit int) ([]resource.Ref, error) {
	return s.finished.Finished(limit, func(after string, dest []any, add func() error) error {
		return s.withControl(ctx, func(conn *pgx.Conn) error {
			rows, _ := conn.Query(ctx, sqlPage, s.options.Name, after, limit)
			_, err := pgx.ForEachRow(rows, dest, add)
			return wrap("read the journal", err)
		})
	})
}

// Forget drops finished references below floor and raises the floor, in one transaction. If a prepared branch
// has the entry locked, the references are recorded in its overlay afterwards.
func (s *store) Forget(ctx context.Context, floor rpc.Attempt, refs []resource.Ref) error {
	byID := sqlbranch.ByID(slices.Values(refs))
	var held sqlbranch.Listing
	err := s.withControl(ctx, func(conn *pgx.Conn) error {
		err := s.options.writeHook(func() error {
			return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error { return s.forgetFree(ctx, tx, floor, byID) })
		})
		if err == nil && len(byID) > 0 {
			held, err = s.list(ctx, conn)
		}
		return err
	})
	for p := range held {
		if err == nil && byID[p.ID] != nil {
			err = s.forgetHeld(ctx, floor, p.ID, byID[p.ID])
		}
	}
	return err
}

const sqlRaiseFloor = `UPDATE concordat.participant SET floor = $2 WHERE name = $1 AND floor < $2`

// forgetFree raises the floor, drops references from unlocked entries, and removes their ids from byID.
func (s *store) forgetFree(ctx context.Context, tx pgx.Tx, floor rpc.Attempt, byID map[string][]resource.Ref) error {
	name := s.options.Name
	ids := slices.Sorted(maps.Keys(byID))
	if len(ids) == 0 {
		_, err := tx.Exec(ctx, sqlRaiseFloor, name, sqlbranch.EncodeAttempt(floor))
		return wrap("raise the floor", err)
	}

	if _, err := tx.Exec(ctx, sqlLockForWriting("concordat.entry, concordat.overlay, concordat.participant")); err != nil {
		return wrap("lock the journal", err)
	}
	if err := s.checkWatermark(ctx, tx.Conn()); err != nil {
		return err
	}

	lock := &pgx.Batch{}
	entries := s.queueBodies(lock, sqlLockEntries, ids)
	overlays := s.queueBodies(lock, sqlOverlays, ids) // in a statement after the lock
	if err := tx.SendBatch(ctx, lock).Close(); err != nil {
		return fmt.Errorf("lock the entries: %w", err)
	}
	batch := &pgx.Batch{}
	var gone, folded []string
	for id, entry := range entries {
		view, err := sqlbranch.Decode(id, entry, overlays[id])
		if err != nil {
			return err
		}
		if e := view.Entry.Forget(floor, byID[id]); e.IsZero() {
			gone = append(gone, id)
		} else {
			batch.Queue(sqlUpdateEntry, name, id, sqlbranch.EncodeEntry(e))
		}
		if view.Overlay != nil {
			folded = append(folded, id)
		}
		delete(byID, id)
	}
	// Most entries are deleted, so one statement deletes them all.
	batch.Queue(sqlDeleteEntries, name, gone)
	batch.Queue(sqlDeleteOverlays, name, folded)
	// A new leader needs the participant's row, so lock it only after the waits for the entries (P17).
	batch.Queue(sqlRaiseFloor, name, sqlbranch.EncodeAttempt(floor))
	return wrap("forget", tx.SendBatch(ctx, batch).Close())
}

// forgetHeld records forgotten references in the overlay of a prepared branch.
func (s *store) forgetHeld(ctx context.Context, floor rpc.Attempt, id string, refs []resource.Ref) error {
	return s.withID(ctx, id, func(conn *pgx.Conn, view sqlbranch.View) error {
		if view.Entry.Held == nil {
			return nil // settled concurrently; Finished will list the references again
		}
		if err := s.checkWatermark(ctx, conn); err != nil {
			return err
		}
		return s.putOverlay(ctx, conn, view.BranchOverlay().Forget(floor, refs))
	})
}

package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// maxRounds is how many times a call reads the state of an id before it returns errBusy.
	maxRounds = 5
	// fenceWait is how long withEntryLock waits for the lock.
	fenceWait = 100 * time.Millisecond
)

var errBusy = participant.Transient(errors.New("other sessions are working on this transaction"))

// Commit commits a prepared branch. It returns DONE only if its own COMMIT PREPARED succeeded or the entry row proves
// the commit.
func (s *store) Commit(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	return s.settle(ctx, ref, sqlbranch.Commit)
}

// Rollback rolls back a prepared branch, or writes a tombstone.
func (s *store) Rollback(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	return s.settle(ctx, ref, sqlbranch.Rollback)
}

// settle tries a batch first. If that does not confirm the branch, it repeats settleOnce until there is a
// result.
func (s *store) settle(ctx context.Context, ref resource.Ref, d sqlbranch.Decision) (st resource.Settlement, err error) {
	if err := fsm.CheckID("id", ref.ID); err != nil {
		return st, err
	}
	branch, known := s.prepared.Get(ref.ID)
	if known {
		defer s.limiter.TrackSettlement()()
	}
	var batches *batcher
	switch {
	case known && branch.Ref == ref && d == sqlbranch.Commit:
		batches = &s.commits
	case known && branch.Ref == ref:
		batches = &s.rollbacks
	case !known && d == sqlbranch.Rollback:
		batches = &s.tombstones
	}
	if batches != nil && batches.do(ctx, ref) {
		return resource.Done, nil
	}
	for range maxRounds {
		err = s.withID(ctx, ref.ID, func(conn *pgx.Conn, view sqlbranch.View) (err error) {
			st, err = s.settleOnce(ctx, conn, view, ref, d)
			return err
		})
		if err == nil && st.Settled != pb.Settled_SETTLED_UNSPECIFIED {
			s.prepared.Remove(ref)
		}
		if err != errRetry {
			return st, err
		}
	}
	return resource.Settlement{}, errBusy
}

// settleOnce takes the next step. After errRetry, the caller must read the state again and repeat.
func (s *store) settleOnce(ctx context.Context, conn *pgx.Conn, view sqlbranch.View, ref resource.Ref, d sqlbranch.Decision) (st resource.Settlement, err error) {
	v := d.On(view.Entry, ref)
	switch {
	case v.Step == resource.Apply: // the next round verifies the result
		return st, cmp.Or(s.finish(ctx, conn, d, view.Branch), errRetry)
	case v.Step == resource.Tombstone, isHazard(v):
		branch := ref
		if o := view.Overlay; o != nil && o.Current() == ref {
			branch = o.Branch
		}
		return s.settleAbsent(ctx, conn, branch, ref, d)
	case view.NeedsFold:
		// Cleanup only: entry and overlay together already make the result durable.
		if err := s.fold(ctx, conn, ref.ID); err != nil {
			return st, err
		}
	}
	return resource.Settlement{Settled: v.Settled, Message: v.Message}, nil
}

// isHazard reports whether the journal has no trace of the branch.
func isHazard(v resource.SettleVerdict) bool { return v.Settled == pb.Settled_HEURISTIC_HAZARD }

// finish runs COMMIT PREPARED or ROLLBACK PREPARED. A missing branch is not an error; the caller checks the
// entry.
func (s *store) finish(ctx context.Context, conn *pgx.Conn, d sqlbranch.Decision, branch resource.Ref) error {
	err := s.write(ctx, conn, string(d)+" PREPARED "+quoteGID(s.owner(), branch), pgx.QueryExecModeSimpleProtocol)
	switch {
	case isCode(err, undefinedGID):
		return nil
	case isCode(err, insufficientPrivilege):
		return fmt.Errorf("the branch was prepared by another role: use the same role for all endpoints of the participant, or a superuser: %w", err)
	}
	return err
}

// fold writes the merged entry of an id to its row and deletes the overlay, if nothing is prepared.
func (s *store) fold(ctx context.Context, conn *pgx.Conn, id string) error {
	err := s.withEntryLock(ctx, conn, id, func(view sqlbranch.View) (resource.JournalEntry, error) { return view.Entry, nil })
	if isCode(err, lockNotAvailable) {
		return nil
	}
	return err
}

// withEntryLock locks the entry of id, replaces it with the result of change, and deletes the overlay. It fails
// with lockNotAvailable if a running or prepared branch holds the lock.
func (s *store) withEntryLock(ctx context.Context, conn *pgx.Conn, id string, change func(sqlbranch.View) (resource.JournalEntry, error)) error {
	return s.options.writeHook(func() error {
		return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
			lock := &pgx.Batch{}
			lock.Queue(sqlLockForWriting("concordat.overlay"))
			lock.Queue(sqlLockTimeout, milliseconds(fenceWait))
			lock.Queue(sqlTakeEntry, s.options.Name, id, []byte{})
			if err := tx.SendBatch(ctx, lock).Close(); err != nil {
				return fmt.Errorf("lock the entry of %s: %w", id, err)
			}
			view, err := s.readState(ctx, conn, &pgx.Batch{}, id) // in statements after the lock
			if err != nil {
				return err
			}
			e, err := change(view)
			if err != nil {
				return err
			}
			store := &pgx.Batch{}
			if e.IsZero() {
				store.Queue(sqlDeleteEntries, s.options.Name, []string{id})
			} else {
				store.Queue(sqlUpdateEntry, s.options.Name, id, sqlbranch.EncodeEntry(e))
			}
			store.Queue(sqlDeleteOverlays, s.options.Name, []string{id})
			return tx.SendBatch(ctx, store).Close()
		})
	})
}

// settleAbsent settles a branch that appears neither prepared nor finished. Only the entry lock makes that
// certain, because the session of a dead client may still prepare it. branch is ref before any takeover.
func (s *store) settleAbsent(ctx context.Context, conn *pgx.Conn, branch, ref resource.Ref, d sqlbranch.Decision) (resource.Settlement, error) {
	var v resource.SettleVerdict
	err := s.withEntryLock(ctx, conn, ref.ID, func(view sqlbranch.View) (_ resource.JournalEntry, err error) {
		manual := false
		if v = d.On(view.Entry, ref); isHazard(v) {
			manual, err = s.rolledBackManually(ctx, conn, branch)
		}
		if tombstone := view.Entry.OnRollback(ref); manual && tombstone.Step == resource.Tombstone {
			v = tombstone // so that other endpoints report it too
			v.Settled = sqlbranch.ManualRollback.Settled
			v.Message = sqlbranch.ManualRollback.Message
		}
		return v.Entry, err
	})
	switch {
	case isCode(err, lockNotAvailable): // another session is still executing the branch, although it is decided
		return resource.Settlement{}, cmp.Or(s.endSessions(ctx, conn, ref), errRetry)
	case err != nil, v.Step != resource.Tombstone && !isHazard(v):
		return resource.Settlement{}, cmp.Or(err, errRetry)
	}
	return resource.Settlement{Settled: v.Settled, Message: v.Message}, nil
}

// rolledBackManually reports whether PostgreSQL shows the branch's xid as aborted, and false if the xid is
// unknown or too old. The caller has found no tombstone, which our own rollback would have left.
func (s *store) rolledBackManually(ctx context.Context, conn *pgx.Conn, ref resource.Ref) (bool, error) {
	branch, known := s.prepared.Get(ref.ID)
	if !known || branch.Ref != ref {
		return false, nil
	}
	var aborted bool
	// An xid in the future belongs to another copy of the data.
	err := conn.QueryRow(ctx, `SELECT coalesce(CASE WHEN x < pg_snapshot_xmax(pg_current_snapshot()) THEN pg_xact_status(x) END = 'aborted', false)
FROM (SELECT $1::text::xid8 AS x) branch`, strconv.FormatUint(branch.XID, 10)).Scan(&aborted)
	return aborted, wrap("read the transaction status of branch "+ref.ID, err)
}

// endSessions terminates the sessions executing ref and waits for them to exit, so that none prepares it later.
func (s *store) endSessions(ctx context.Context, conn *pgx.Conn, ref resource.Ref) error {
	_, err := conn.Exec(ctx, `SELECT pg_terminate_backend(pid, 5000) FROM pg_catalog.pg_stat_activity
WHERE application_name = $1 AND pg_has_role(usesysid, current_user, 'MEMBER') AND datname = current_database() AND pid <> pg_backend_pid()`, s.owner().SessionName(ref))
	return err
}

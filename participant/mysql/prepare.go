package mysql

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// retryTimeout is how long a call waits for an exiting session or for another process working on the same id.
const retryTimeout = 3 * time.Second

// errAgain makes withRetry read the state again.
var errAgain = errors.New("the state of the branch changed concurrently")

// withRetry repeats f with backoff while it returns errAgain or a lock timeout.
func withRetry(ctx context.Context, f func() error) (err error) {
	pauses, cancel := context.WithTimeout(ctx, retryTimeout)
	defer cancel()
	for range retry.Tries(pauses, 5*time.Millisecond, 100*time.Millisecond) {
		if err = f(); !errors.Is(err, errAgain) && errorNumber(err) != errLockTimeout {
			return err
		}
	}
	return participant.Transient(err)
}

// Prepare executes a branch and makes it durable before it votes (P5).
func (m *manager) Prepare(ctx context.Context, w participant.Work) (vote resource.Vote, err error) {
	if err := fsm.CheckID("id", w.ID); err != nil {
		return vote, err
	}
	// Most ids are new, so the first try skips reading the journal. lockEntry detects an id that is not.
	try := m.execute
	if _, known := m.known.Get(w.ID); known {
		try = m.tryPrepare
	}
	err = withRetry(ctx, func() (err error) {
		vote, err = try(ctx, w)
		try = m.tryPrepare
		return err
	})
	return vote, wrap("prepare "+w.ID, err)
}

func (m *manager) tryPrepare(ctx context.Context, w participant.Work) (vote resource.Vote, err error) {
	s, err := m.loadState(ctx, w.Ref)
	if err != nil {
		return vote, err
	}
	v, overlay := s.OnPrepare(w.Ref, s.floor)
	if v.MustSave {
		if err := m.write(ctx, func(tx *sql.Tx) error { return m.replaceOverlay(ctx, tx, s.Overlay, overlay) }); err != nil {
			return vote, err
		}
	}
	switch v.Step {
	case resource.Execute:
		return m.execute(ctx, w)
	case resource.Reject:
		return resource.Aborted(v.Code, v.Reason), nil
	case resource.TakeOver:
		m.known.Add(sqlbranch.Prepared{Ref: w.Ref})
	}
	return m.repeatVote(ctx, s.Branch)
}

// repeatVote returns the vote of a prepared branch, with the result from its entry row.
func (m *manager) repeatVote(ctx context.Context, branch resource.Ref) (resource.Vote, error) {
	row, err := m.readUncommitted(ctx, branch.ID)
	if err != nil {
		return resource.Vote{}, err
	}
	if row.branch != branch { // another process has settled it
		m.preparedHere.remove(branch)
		return resource.Vote{}, errAgain
	}
	return resource.Prepared(row.result), nil
}

// execute waits for a slot, runs the branch and returns its vote.
func (m *manager) execute(ctx context.Context, w participant.Work) (vote resource.Vote, err error) {
	return m.limiter.Run(ctx, w, func() (resource.Vote, error) {
		result, err := m.executeBranch(ctx, w)
		if err != nil {
			return voteFor(ctx, err)
		}
		return resource.Prepared(result), nil
	})
}

// executeBranch runs the branch on a new session, prepares it, and closes the session.
func (m *manager) executeBranch(ctx context.Context, w participant.Work) (result []byte, err error) {
	s, err := m.start(ctx, w.Ref)
	if errorNumber(err) == errDuplicateXID {
		return nil, m.unblock(ctx, w.Ref)
	}
	if err != nil {
		return nil, err
	}
	sent := false
	defer func() { // even if the work panics
		if !sent {
			s.abandon()
		}
	}()
	if result, err = m.workOn(ctx, s, w); err != nil {
		return nil, err
	}
	err = m.options.writeHook(func() (err error) {
		sent, err = s.prepare(ctx)
		return err
	})
	if err != nil && sent {
		// XA PREPARE may still complete. Kill the session so that the retry sees the final state.
		s.kill()
		return nil, participant.Transient(fmt.Errorf("the result of XA PREPARE for %s is unknown: %w", w.ID, err))
	}
	if err != nil {
		return nil, err
	}

	s.destroy()
	m.known.Add(sqlbranch.Prepared{Ref: w.Ref})
	if isDetached := m.server.MariaDB || m.server.detaches; isDetached {
		m.preparedHere.add(w.Ref)
	}
	return result, nil
}

// workOn locks the entry, calls the Work, and writes the post-commit version of the entry.
func (m *manager) workOn(ctx context.Context, s *session, w participant.Work) ([]byte, error) {
	before, err := m.lockEntry(ctx, s, w)
	if err != nil {
		return nil, err
	}
	result, err := m.callWork(ctx, s, w)
	if err != nil || before.IsZero() && len(result) == 0 { // lockEntry already wrote the right entry
		return nil, err
	}
	if err := execOn(ctx, s.conn, "SET ROLE "+m.server.Role()); err != nil {
		return nil, err
	}
	return result, execOn(ctx, s.conn, fmt.Sprintf("UPDATE %s SET body = X'%x', result = X'%x' WHERE participant = '%s' AND id = '%s'",
		m.server.Table("concordat_entry"), sqlbranch.AfterCommit(before, w.Ref), result, m.options.Name, w.ID)) // name and id need no escaping
}

// callWork calls Options.Work. It also returns statement errors that the Work ignored (I4).
func (m *manager) callWork(ctx context.Context, s *session, w participant.Work) ([]byte, error) {
	if err := s.useWorkRoles(ctx); err != nil {
		return nil, err
	}
	// An error handler in stored code could catch a lock timeout, and skip a write. So limitLockWaits ends the wait,
	// and the branch then fails even if a handler has caught that error too.
	if err := execOn(ctx, s.conn, "SET innodb_lock_wait_timeout = 3600"); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx) // closes rows that the Work left open
	defer cancel()
	stop := m.limitLockWaits(ctx, s)
	s.raw.guard.startWork(m.checkStatement)
	result, err := m.options.Work(ctx, s.conn, w)
	failed := s.raw.guard.endWork()
	if _, aborted := errors.AsType[*resource.Refusal](err); !aborted && errorNumber(err) == 0 {
		err = errors.Join(err, failed)
	}
	if conflict := stop(); conflict != nil {
		return nil, conflict
	}
	_, aborted := errors.AsType[*resource.Refusal](err)
	switch {
	case err == nil && len(result) > fsm.MaxResultBytes:
		return nil, abort.Errorf(pb.Reason_INVALID, "the result has %d bytes, at most %d are allowed", len(result), fsm.MaxResultBytes)
	case err != nil && !aborted && errorNumber(err) == 0 && !isTransient(err) && ctx.Err() == nil:
		return nil, abort.Errorf(pb.Reason_FAILED, "%v", err)
	}
	return result, err
}

// lockEntry locks the entry row, writing it as for a new id, and returns the previous entry if the branch may run. The
// same statement acquires the branch's user-level lock, and violates NOT NULL if another session holds it. It also
// acquires the lock of the session, by which a drain finds the branch, and fails in the same way during a drain.
func (m *manager) lockEntry(ctx context.Context, s *session, w participant.Work) (e resource.JournalEntry, err error) {
	err = execOn(ctx, s.conn, m.server.insertWithLockTimeout()+fmt.Sprintf(" INTO %s (participant, id, body, branch, session) VALUES ("+
		"'%s', '%s', X'%x', X'%x', IF(GET_LOCK('%s', 0) = 1 AND GET_LOCK(%s, 0) = 1 AND IS_FREE_LOCK(%s), CONNECTION_ID(), NULL))"+
		" ON DUPLICATE KEY UPDATE branch = VALUES(branch), session = VALUES(session), result = NULL",
		m.server.Table("concordat_entry"), m.options.Name, w.ID, sqlbranch.AfterCommit(e, w.Ref), m.branchName(w.Ref),
		m.lockName(w.Ref), m.server.SQLSessionLock("CONNECTION_ID()"), m.server.SQLDrainLock()))
	if n := errorNumber(err); n == errNotNull || n == errLockTimeout { // another session has the branch, or the row
		s.abandon()
		if m.isDraining(ctx) {
			return e, abort.Errorf(pb.Reason_CONFLICT, sqlbranch.Draining)
		}
		return e, m.unblock(ctx, w.Ref)
	}
	if err != nil {
		return e, err
	}
	// The row is locked now, and the control connection still sees its previous version.
	seen, unsupported, err := m.readForNewBranch(ctx, w.ID)
	if err != nil {
		return e, err
	}
	if seen.Overlay != nil {
		return e, errAgain // loadState folds the leftover overlay on the retry
	}
	if seen.closed {
		return e, abort.Errorf(pb.Reason_UNSUPPORTED, sqlbranch.Closed)
	}
	if v := seen.Entry.OnPrepare(w.Ref, seen.floor); v.Step != resource.Execute {
		return e, abort.Errorf(v.Code, "%s", v.Reason)
	}
	if unsupported != "" {
		return e, abort.Errorf(pb.Reason_UNSUPPORTED, "%s", unsupported)
	}
	return seen.Entry, nil
}

// insertWithLockTimeout returns the start of an INSERT with the tableLockTimeout. The timeout is set for this statement
// only, because the session's setting belongs to the Work.
func (s server) insertWithLockTimeout() string {
	if s.MariaDB {
		return "SET STATEMENT lock_wait_timeout = " + tableLockTimeout + " FOR INSERT"
	}
	return "INSERT /*+ SET_VAR(lock_wait_timeout = " + tableLockTimeout + ") */"
}

// isDraining reports whether a drain holds its lock. After an error it reports false, which leads to a retry.
func (m *manager) isDraining(ctx context.Context) (draining bool) {
	err := m.control.QueryRowContext(ctx, "SELECT IS_USED_LOCK("+m.server.SQLDrainLock()+") IS NOT NULL").Scan(&draining)
	return err == nil && draining
}

// unblock kills the session that holds the entry lock if it is still executing ref or an older attempt. It
// always returns errAgain, joined with any failure.
func (m *manager) unblock(ctx context.Context, ref resource.Ref) error {
	row, err := m.readUncommitted(ctx, ref.ID)
	if err != nil || row.branch == (resource.Ref{}) || ref.Attempt.Less(row.branch.Attempt) {
		return errors.Join(errAgain, err)
	}
	prepared, err := m.ownRefs(ctx, ref.ID)
	if err == nil && len(prepared) == 0 {
		err = m.endOwner(ctx, row.branch)
	}
	return errors.Join(errAgain, err)
}

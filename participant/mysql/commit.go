package mysql

import (
	"context"
	"errors"
	"fmt"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Commit commits a prepared branch. It returns DONE only if the entry, read by another session, proves the
// commit.
func (m *manager) Commit(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	return m.settle(ctx, "commit", ref, m.tryCommit)
}

// Rollback rolls back a prepared branch, or writes a tombstone.
func (m *manager) Rollback(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	return m.settle(ctx, "rollback", ref, m.tryRollback)
}

func (m *manager) settle(ctx context.Context, verb string, ref resource.Ref,
	try func(context.Context, resource.Ref) (resource.Settlement, error),
) (st resource.Settlement, err error) {
	if _, known := m.known.Get(ref.ID); known {
		defer m.limiter.TrackSettlement()()
	}
	err = withRetry(ctx, func() (err error) {
		st, err = try(ctx, ref)
		return err
	})
	if err == nil && st.Settled == pb.Settled_SETTLED_DONE {
		m.known.Remove(ref)
	}
	return st, wrap(verb+" "+ref.ID, err)
}

func (m *manager) tryCommit(ctx context.Context, ref resource.Ref) (st resource.Settlement, err error) {
	s, err := m.loadState(ctx, ref)
	if err != nil {
		return st, err
	}
	v := s.Entry.OnCommit(ref)
	switch v.Step {
	case resource.Apply:
		return m.commitPrepared(ctx, s.Branch)
	case resource.HeuristicFound:
		return m.commitMissing(ctx, ref)
	}
	return resource.Settlement{Settled: v.Settled, Message: v.Message}, nil
}

// maxResultKept is the largest result, in bytes, that is not worth another write to clear after the commit.
const maxResultKept = 1 << 10

// commitPrepared commits a branch in the database and verifies it.
func (m *manager) commitPrepared(ctx context.Context, branch resource.Ref) (st resource.Settlement, err error) {
	if err := m.finish(ctx, branch, "XA COMMIT"); err != nil {
		return st, err
	}
	s, err := m.read(ctx, branch.ID, nil)
	if err != nil {
		return st, err
	}
	if !s.ProvesCommit(branch) {
		return st, errAgain
	}
	if s.NeedsFold || s.result > maxResultKept {
		err = m.update(ctx, branch.ID, func(s sqlbranch.View) (resource.JournalEntry, bool) { return s.Entry, true })
	}
	return resource.Done, err
}

// commitMissing handles a branch that appears neither prepared nor committed. It locks the entry to be certain
// (I3).
func (m *manager) commitMissing(ctx context.Context, ref resource.Ref) (st resource.Settlement, err error) {
	if err := m.checkInstance(ctx); err != nil {
		return st, err
	}
	var v resource.SettleVerdict
	err = m.update(ctx, ref.ID, func(s sqlbranch.View) (resource.JournalEntry, bool) {
		v = s.Entry.OnCommit(ref)
		return resource.JournalEntry{}, false
	})
	if errorNumber(err) == errLockTimeout {
		// Either a commit is in flight, or MariaDB lost the branch (I2) and will list it again after a restart.
		m.stranded.Add(1)
		return st, errors.Join(errAgain, fmt.Errorf("the database neither lists branch %s attempt %s nor shows its commit, and keeps its locks: "+
			"if this persists, a MariaDB bug has lost the detached branch: restart the database server, "+
			"and the branch will be committed", ref.ID, ref.Attempt))
	}
	if err != nil {
		return st, err
	}
	st = resource.Settlement{Settled: v.Settled, Message: v.Message}
	if known, _ := m.known.Get(ref.ID); v.Settled != pb.Settled_HEURISTIC_HAZARD || known.Ref != ref {
		return st, nil
	}
	// Below the floor another process may have committed the branch and forgotten it.
	if id, err := m.Identity(ctx); err != nil || ref.Attempt.Less(id.Binding.Floor) {
		return st, err
	}
	return sqlbranch.ManualRollback, nil
}

func (m *manager) tryRollback(ctx context.Context, ref resource.Ref) (st resource.Settlement, err error) {
	s, err := m.loadState(ctx, ref)
	if err != nil {
		return st, err
	}
	v := s.Entry.OnRollback(ref)
	if v.Step == resource.Apply || v.Step == resource.Tombstone {
		if err := m.checkInstance(ctx); err != nil {
			return st, err
		}
	}
	switch v.Step {
	case resource.Apply:
		// Store the intent first, to distinguish this rollback from a manual one after a crash.
		if err := m.replaceOverlay(ctx, s.Overlay, s.BranchOverlay().StartRollback()); err != nil {
			return st, err
		}
		return resource.Done, m.undo(ctx, s.Branch)
	case resource.Tombstone:
		err := m.update(ctx, ref.ID, func(s sqlbranch.View) (resource.JournalEntry, bool) {
			v = s.Entry.OnRollback(ref)
			return v.Entry, v.Step == resource.Tombstone
		})
		if errorNumber(err) == errLockTimeout { // the branch may still be running
			return st, m.unblock(ctx, ref)
		}
		if err != nil {
			return st, err
		}
	}
	return resource.Settlement{Settled: v.Settled, Message: v.Message}, nil
}

// undo rolls back a branch marked RollbackStarted and folds its overlay. Getting the entry lock proves that it is gone.
func (m *manager) undo(ctx context.Context, branch resource.Ref) error {
	if err := m.checkInstance(ctx); err != nil {
		return err
	}
	if err := m.finish(ctx, branch, "XA ROLLBACK"); err != nil {
		return err
	}
	return m.fold(ctx, branch.ID)
}

// finish runs XA COMMIT or XA ROLLBACK, on the branch's own session if possible. The caller must verify it (I1).
func (m *manager) finish(ctx context.Context, branch resource.Ref, verb string) error {
	return m.options.writeHook(func() error { return m.finishNow(ctx, branch, verb) })
}

func (m *manager) finishNow(ctx context.Context, branch resource.Ref, verb string) error {
	if s := m.sessions.remove(branch); s != nil {
		err := s.finish(ctx, verb)
		if err == nil {
			s.destroy()
			return nil
		}
		m.options.Logger.Debug("settling failed on the branch's session, using another", "txn", branch.ID, "attempt", branch.Attempt, "error", err)
		s.kill()
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), finishTimeout)
	defer cancel()
	if detached := m.sessions.drop(branch); !detached {
		if err := m.detach(ctx, branch); err != nil {
			return err
		}
		m.detached.Add(1)
	}
	_, err := m.control.ExecContext(ctx, verb+" "+m.xid(branch))
	if n := errorNumber(err); n == errUnknownXID || n == errXARolledBack { // gone or still attached; the caller checks
		return nil
	}
	return err
}

package mysql

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Commit commits a prepared branch. It returns DONE only if the entry, read by another session, proves the
// commit.
func (m *manager) Commit(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	return m.settle(ctx, ref, sqlbranch.Commit)
}

// Rollback rolls back a prepared branch, or writes a tombstone.
func (m *manager) Rollback(ctx context.Context, ref resource.Ref) (resource.Settlement, error) {
	return m.settle(ctx, ref, sqlbranch.Rollback)
}

func (m *manager) settle(ctx context.Context, ref resource.Ref, d sqlbranch.Decision) (st resource.Settlement, err error) {
	if _, known := m.known.Get(ref.ID); known {
		defer m.limiter.TrackSettlement()()
	}
	err = withRetry(ctx, func() (err error) {
		st, err = m.settleOnce(ctx, ref, d)
		return err
	})
	if err == nil && st.Settled == pb.Settled_SETTLED_DONE {
		m.known.Remove(ref)
	}
	return st, wrap(strings.ToLower(string(d))+" "+ref.ID, err)
}

func (m *manager) settleOnce(ctx context.Context, ref resource.Ref, d sqlbranch.Decision) (st resource.Settlement, err error) {
	start := time.Now()
	s, err := m.loadState(ctx, ref)
	if errorNumber(err) == errLockTimeout {
		return st, cmp.Or(m.settleWithoutEntry(ctx, ref, d, start), err)
	}
	if err != nil {
		return st, err
	}
	v := d.On(s.Entry, ref)
	switch {
	case v.Step == resource.Apply && d == sqlbranch.Commit:
		return m.commitPrepared(ctx, s.Branch)
	case v.Step == resource.Apply:
		return m.rollBackPrepared(ctx, s.View)
	case v.Step == resource.Tombstone, v.Step == resource.HeuristicFound && d == sqlbranch.Commit:
		return m.settleAbsent(ctx, ref, d)
	}
	return resource.Settlement{Settled: v.Settled, Message: v.Message}, nil
}

// settleWithoutEntry applies a decision while the table of entries is locked, perhaps by a statement that waits for this
// very branch (P17). The list of prepared branches and the overlay suffice to tell which attempt holds a branch (P6).
// Only the entry proves the result, so the caller must read the state again. start is when the caller began its try.
func (m *manager) settleWithoutEntry(ctx context.Context, ref resource.Ref, d sqlbranch.Decision, start time.Time) error {
	list, err := m.recoverSubmitted(ctx, start)
	if err != nil {
		return err
	}
	overlays, err := m.overlays(ctx, m.control)
	if err != nil {
		return err
	}
	view, err := sqlbranch.Decode(ref.ID, nil, overlays[ref.ID], sqlbranch.ByID(maps.Keys(list))[ref.ID]...)

	switch {
	case err != nil:
		return err
	case view.RollbackStarted:
		return m.undo(ctx, view.Branch)
	case d.On(view.Entry, ref).Step != resource.Apply:
		return nil
	case d == sqlbranch.Commit:
		return m.finish(ctx, view.Branch, d)
	}
	_, err = m.rollBackPrepared(ctx, view)
	return err
}

// maxResultKept is the largest result, in bytes, that is not worth another write to clear after the commit.
const maxResultKept = 1 << 10

// commitPrepared commits a branch in the database and verifies it.
func (m *manager) commitPrepared(ctx context.Context, branch resource.Ref) (st resource.Settlement, err error) {
	if err := m.finish(ctx, branch, sqlbranch.Commit); err != nil {
		return st, err
	}
	s, err := m.read(ctx, branch.ID, nil)
	if err != nil || !s.ProvesCommit(branch) {
		return st, cmp.Or(err, errAgain)
	}
	if s.NeedsFold || s.result > maxResultKept {
		err = m.fold(ctx, branch.ID)
	}
	return resource.Done, err
}

// rollBackPrepared rolls back the prepared branch of s.
func (m *manager) rollBackPrepared(ctx context.Context, s sqlbranch.View) (st resource.Settlement, err error) {
	// Store the intent first, to distinguish this rollback from a manual one after a crash.
	intent := s.BranchOverlay().StartRollback()
	if err := m.write(ctx, func(tx *sql.Tx) error { return m.replaceOverlay(ctx, tx, s.Overlay, intent) }); err != nil {
		return st, err
	}
	return resource.Done, m.undo(ctx, s.Branch)
}

// settleAbsent handles a branch that appears neither prepared nor committed. It locks the entry to be certain (I3).
func (m *manager) settleAbsent(ctx context.Context, ref resource.Ref, d sqlbranch.Decision) (st resource.Settlement, err error) {
	decide := func(e resource.JournalEntry) resource.JournalEntry {
		v := d.On(e, ref)
		st = resource.Settlement{Settled: v.Settled, Message: v.Message}
		return v.Entry
	}
	switch err := m.write(ctx, func(tx *sql.Tx) error { return m.update(ctx, tx, ref.ID, decide) }); {
	case errorNumber(err) == errLockTimeout && d == sqlbranch.Rollback: // the branch may still be running
		return resource.Settlement{}, m.unblock(ctx, ref)
	case errorNumber(err) == errLockTimeout:
		// Either a commit is in flight, or MariaDB lost the branch (I2) and will list it again after a restart.
		m.stranded.Add(1)
		return resource.Settlement{}, errors.Join(errAgain, fmt.Errorf("the database neither lists branch %s attempt %s nor shows its commit, and keeps its locks: "+
			"if this persists, a MariaDB bug has lost the detached branch: restart the database server, "+
			"and the branch will be committed", ref.ID, ref.Attempt))
	case err != nil:
		return resource.Settlement{}, err
	}
	if known, _ := m.known.Get(ref.ID); st.Settled != pb.Settled_HEURISTIC_HAZARD || known.Ref != ref {
		return st, nil
	}
	// Below the floor another process may have committed the branch and forgotten it.
	if id, err := m.Identity(ctx); err != nil || ref.Attempt.Less(id.Binding.Floor) {
		return st, err
	}
	return m.lostBranch(), nil
}

// undo rolls back a branch marked RollbackStarted and folds its overlay. Getting the entry lock proves that it is gone.
func (m *manager) undo(ctx context.Context, branch resource.Ref) error {
	if err := m.finish(ctx, branch, sqlbranch.Rollback); err != nil {
		return err
	}
	return m.fold(ctx, branch.ID)
}

// finish runs XA COMMIT or XA ROLLBACK. The caller must verify it (I1).
func (m *manager) finish(ctx context.Context, branch resource.Ref, d sqlbranch.Decision) error {
	return m.options.writeHook(func() error { return m.finishNow(ctx, branch, "XA "+string(d)) })
}

func (m *manager) finishNow(ctx context.Context, branch resource.Ref, verb string) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), finishTimeout)
	defer cancel()

	if isDetached := m.preparedHere.remove(branch); !isDetached {
		if err := m.detach(ctx, branch); err != nil {
			return err
		}
		m.detached.Add(1)
	}

	err := execOn(ctx, m.control, verb+" "+m.xid(branch))
	if n := errorNumber(err); n == errUnknownXID || n == errXARolledBack { // gone or still attached; the caller checks
		return nil
	}
	return err
}

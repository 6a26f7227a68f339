package localtx

// A held branch serves several calls, one after the other. They share its data and its locks, and nothing else: the next
// call may be for another tenant.

import (
	"context"
	"strconv"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

func callSavepoint(depth int) string { return "SAVEPOINT concordat_call_" + strconv.Itoa(depth) }

// PassTo gives a held branch to a request, and forgets the statements of the one before.
func (b *Branch) PassTo(scope *Scope) {
	b.Branch.PassTo(scope.Scope)
	b.scope, b.callState = scope, callState{}
	b.session.changedBy, b.session.unknownSetter = nil, nil
}

// CheckRestored fails the run if a further call would inherit the session of an earlier one.
func (b *Branch) CheckRestored() error {
	if b.session.unrestorable {
		return b.scope.Failures.Fail(wire.RollbackOnly("an earlier call has changed the database session in a way that the library cannot restore, "+
			"and this call would inherit it. In PostgreSQL, use SET or set_config with a literal name and scope. "+
			"In MariaDB and MySQL, set session variables when the pool connects, or pass the values as arguments. "+
			"Tx.Conn of pgx and concordat.Raw count as such a change, so use them in the last call", nil))
	}
	return nil
}

// BeginCall sets the savepoint of a further call, which stays open. Depth must count that call already.
func (b *Branch) BeginCall() error {
	statements := append(b.releaseTxSavepoint(), callSavepoint(b.Depth))
	if b.Send(append(statements, b.presetTxSavepoint(b.Dialect)...)...) != nil {
		return b.scope.Failures.Fail(b.Lost)
	}
	return b.InheritIsolation(b.scope.Isolation())
}

// EndCall restores the settings with which the branch began, such as a tenant or a role. It reports whether the call has
// returned rows that its caller believes to be locked, although nothing protects them.
func (b *Branch) EndCall() (lostLocks bool, _ error) {
	if b.Writes.Wrote { // perhaps through a view, which must not be blamed on the shared reads of a later call
		b.history = max(b.history, mayHaveWritten)
	}
	if b.TracksSettings {
		b.deferred = append(b.deferred, b.Dialect.Settings.EndCall())
	}
	if b.Send(b.RestoreVariables()...) != nil {
		return false, b.scope.Failures.Fail(b.Lost)
	}
	if !b.releasedLocks {
		return false, nil
	}

	// The stricter levels prevent a lost update without the lock.
	level, err := b.Isolation()
	if err != nil {
		return false, b.scope.Failures.Fail(b.Lost)
	}
	return branch.Strictest(level, "READ COMMITTED") == "READ COMMITTED", nil
}

// RollbackCall undoes all work since the savepoint of the present call, also that of local transactions that are still open.
// The branch keeps its snapshot.
func (b *Branch) RollbackCall(ctx context.Context) error { return b.rollbackToCall(ctx, b.Depth) }

// RewindCalls undoes the call at a depth and all later ones. Its savepoint stays only if keepSavepoint is set.
func (b *Branch) RewindCalls(ctx context.Context, depth int, keepSavepoint bool) error {
	then := b.RestoreVariables() // a call that has panicked or was cancelled has not done that
	if !keepSavepoint {
		then = append(then, "RELEASE "+callSavepoint(depth))
	}
	return b.rollbackToCall(ctx, depth, then...)
}

func (b *Branch) rollbackToCall(ctx context.Context, depth int, then ...string) error {
	b.CloseRows()
	b.PassTo(b.scope)
	b.savepoint, b.deferred, b.shared = absent, nil, sharedReads{}
	b.history = max(b.history, mayHaveWritten) // the database also remembers a view's write that is rolled back
	if b.Dialect.RollbackUndoesSettings {
		b.session.unrestorable = false
	}
	return b.Exec(ctx, append([]string{"ROLLBACK TO " + callSavepoint(depth)}, then...)...)
}

// checkReleasedLocks refuses a write that may rely on the row locks of an earlier call, if the database has released them.
// It does that when a local transaction rolls back, which is a common way to end one that has only read.
func (s *Statement) checkReleasedLocks() error {
	b := s.branch
	if !b.Dialect.RollbackReleasesLocks || !b.IsHeld() || !s.traits.Write {
		return nil
	}
	if s.traits.Read && !s.traits.ContainsDML {
		s.tx.lockingRead = true
		return nil
	}

	s.tx.changedRows = true
	if b.LostLocks {
		return b.scope.Failures.Fail(writeWithoutLock())
	}
	return nil
}

// CheckHiddenWrite applies the same rule at the end of a call, to the writes of stored functions.
func (b *Branch) CheckHiddenWrite() error {
	if !b.LostLocks {
		return nil
	}

	wrote, err := b.HasWritten(nil)
	switch {
	case err != nil:
		return b.scope.Failures.Fail(b.Lost)
	case wrote:
		return b.scope.Failures.Fail(writeWithoutLock())
	}
	return nil
}

func writeWithoutLock() *wire.Failure {
	return wire.RollbackOnly("this call could lose an update: an earlier call has read with a lock, such as FOR UPDATE, and then released it by a rollback; "+
		"call Commit in that handler, or set ServiceConfig.Default.Isolation to REPEATABLE READ", nil)
}

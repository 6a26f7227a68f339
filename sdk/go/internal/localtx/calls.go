package localtx

// A held branch serves several calls in sequence. They share its data and locks, but must not share session state,
// because the next call may be for another tenant. Each call starts with a savepoint so that it can be rolled back.

import (
	"context"
	"strconv"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// callSavepoint returns the SQL that marks the start of a call. depth is 1 for the branch's first call, 2 for its
// second, and so on.
func callSavepoint(depth int) string { return "SAVEPOINT concordat_call_" + strconv.Itoa(depth) }

// PassTo assigns a held branch to a request, and clears the previous request's state.
func (b *Branch) PassTo(scope *Scope) {
	b.Branch.PassTo(scope.Scope)
	b.scope = scope
	b.callState = callState{}
	b.session.changedBy = nil
	b.session.unknownSetter = nil
}

// CheckRestored fails the run if the next call would inherit an earlier call's session state.
func (b *Branch) CheckRestored() error {
	if b.session.unrestorable {
		return b.scope.Failures.Fail(wire.RollbackOnly("cannot-restore-setting", "an earlier call changed the database session in a way that the library cannot restore, and this "+
			"call would inherit it. In PostgreSQL, use SET or set_config with a literal name and scope. In MariaDB and MySQL, set session variables when "+
			"the pool connects, or pass the values as arguments. Both pgx's Tx.Conn and concordat.Raw count as such a change, so use them in the last call", nil))
	}
	return nil
}

// BeginCall sets the savepoint that marks the start of a second or later call, and checks that the branch's isolation
// level is strict enough for that call. Depth, the number of calls in the branch, must already include the new call.
func (b *Branch) BeginCall() error {
	statements := append(b.releaseTxSavepoint(), callSavepoint(b.Depth))
	if b.Send(append(statements, b.presetTxSavepoint(b.Dialect)...)...) != nil {
		return b.scope.Failures.Fail(b.Call.Lost) // Send has stored its error in Lost
	}
	return b.InheritIsolation(b.scope.Isolation())
}

// EndCall restores the branch's original settings, such as its tenant or role. It reports whether the call released row
// locks that the caller may believe are still held; see checkReleasedLocks for an example.
func (b *Branch) EndCall() (lostLocks bool, _ error) {
	// In PostgreSQL, the SQL that restores the settings is queued and sent with the next statement. In MariaDB and
	// MySQL, user variables are restored immediately.
	if b.Settings.IsTracking {
		b.deferred = append(b.deferred, b.Dialect.Settings.EndCall())
	}
	if b.Send(b.RestoreVariables()...) != nil {
		return false, b.scope.Failures.Fail(b.Call.Lost)
	}
	if !b.releasedLocks {
		return false, nil
	}

	// Losing a lock matters only at READ COMMITTED and below. Stricter levels prevent a lost update without it.
	level, err := b.Isolation()
	if err != nil {
		return false, b.scope.Failures.Fail(b.Call.Lost)
	}
	return branch.Strictest(level, "READ COMMITTED") == "READ COMMITTED", nil
}

// RollbackCall rolls back the current call, including its open local transactions. The branch keeps its snapshot.
func (b *Branch) RollbackCall(ctx context.Context) error { return b.rollbackToCall(ctx, b.Depth) }

// RewindCalls rolls back the call at depth and all later calls. It then releases the savepoint that marks the start of
// that call, unless keepSavepoint is set.
func (b *Branch) RewindCalls(ctx context.Context, depth int, keepSavepoint bool) error {
	then := b.RestoreVariables() // a call that panicked or was cancelled may have left user variables set
	if !keepSavepoint {
		then = append(then, "RELEASE "+callSavepoint(depth))
	}
	return b.rollbackToCall(ctx, depth, then...)
}

// rollbackToCall rolls back to the start of the call at depth, and then executes the given statements.
func (b *Branch) rollbackToCall(ctx context.Context, depth int, then ...string) error {
	b.CloseRows()

	// Forget the local transactions, savepoints and pending cleanup that the rollback is about to undo.
	b.PassTo(b.scope)
	b.savepoint = absent
	b.kept = nil
	b.deferred = nil
	b.shared = sharedReads{}
	b.subtransactions.rollBack(depth)

	if b.Dialect.RollbackUndoesSettings {
		b.session.unrestorable = false
	}
	return b.Exec(ctx, append([]string{"ROLLBACK TO " + callSavepoint(depth)}, then...)...)
}

// checkReleasedLocks rejects a write if an earlier call released row locks on which the write may rely. For example, a
// handler runs SELECT FOR UPDATE and ends its local transaction with a deferred Rollback. PostgreSQL releases the lock,
// so a write in the next call could lose an update.
func (s *Statement) checkReleasedLocks() error {
	b := s.branch
	if !b.Dialect.RollbackReleasesLocks || !b.IsHeld() || !s.traits.Write {
		return nil
	}

	// The SQL scanner also sets the Write trait for statements that lock rows. A query that has this trait but contains
	// no DML is therefore a locking read, such as SELECT FOR UPDATE. Tx.rollback uses lockingRead and changedRows to
	// recognize a transaction that only locked rows.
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

// CheckHiddenWrite fails the run if this call wrote after an earlier call released its row locks. It asks the database
// at the end of the call, because checkReleasedLocks sees only the SQL text and so misses writes made by the
// application's stored functions.
func (b *Branch) CheckHiddenWrite() error {
	if !b.LostLocks {
		return nil
	}

	wrote, err := b.HasWritten(nil)
	switch {
	case err != nil:
		return b.scope.Failures.Fail(b.Call.Lost)
	case wrote:
		return b.scope.Failures.Fail(writeWithoutLock())
	}
	return nil
}

func writeWithoutLock() *wire.Failure {
	return wire.RollbackOnly("lock-released", "this call could lose an update: an earlier call did a locking read, such as FOR UPDATE, and then released the lock by rolling back; "+
		"call Commit in that handler, or set ServiceConfig.Default.Isolation to REPEATABLE READ", nil)
}

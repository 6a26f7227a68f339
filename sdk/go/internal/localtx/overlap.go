package localtx

// This file handles local transactions that are open at the same time in one request. For example, a handler inserts an
// order in transaction A and, before committing, looks up a price directly on the pool. That query is a second,
// implicit transaction, B.
//
// Normally A and B would use separate connections, but inside a run they share the branch's connection, and rolling
// back to A's savepoint would undo B's work too. For that reason, only one transaction at a time has savepoints in the
// database. It is called the current transaction. If A is current and B sends a statement, there are three cases:
//
//   - A has not written, so it has nothing to roll back. A is suspended: it gives up its savepoints until its next
//     statement, and B becomes current.
//   - A has written, and began on the goroutine that is now running B, as in the example. Waiting for A would deadlock.
//     If B only reads, it runs inside A's savepoint, where it sees A's uncommitted writes. B is then said to run
//     "beside" A. If B writes, the run fails, because A's rollback would undo that write.
//   - A has written, and began on another goroutine. B waits for A to end. If the wait times out, a read runs beside A,
//     and a write fails with a conflict.

import (
	"slices"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// besideSavepoint marks the start of a read that runs inside another transaction's savepoint.
const besideSavepoint = "concordat_read"

// Overlap returns the failure for local transactions that cannot be isolated on one connection.
func Overlap(what string) *wire.Failure {
	return wire.RollbackOnly("transactions-overlap", "local transactions in the same request overlap: "+what+
		". They share one connection, so run them one after the other, or use one transaction. A statement on the pool is a transaction too", nil)
}

// hasWritten reports whether the transaction has anything to roll back. Even a SELECT can write through a stored
// function, so if no statement looked like a write, it asks the database.
func (tx *Tx) hasWritten() (bool, error) {
	b := tx.branch
	if b.current != tx { // a transaction that has written stays current until it ends
		return false, nil
	}

	var err error
	if !tx.Wrote {
		tx.Wrote, err = b.HasWritten(&tx.Writes)
	}
	return tx.Wrote, err
}

// otherWriter returns the current transaction if it has written and is not tx.
func (tx *Tx) otherWriter() (*Tx, error) {
	current := tx.branch.current
	if current == nil || current == tx {
		return nil, nil
	}
	if wrote, err := current.hasWritten(); err != nil || !wrote {
		return nil, err
	}
	return current, nil
}

// awaitWriter waits until no other local transaction has uncommitted writes, and then returns nil. If waiting would
// deadlock, or if a read has waited too long, it instead returns the transaction with the uncommitted writes. The
// statement can then only run beside that writer.
func (s *Statement) awaitWriter() (*Tx, error) {
	b := s.branch
	var w *waiter
	for {
		writer, err := s.tx.otherWriter()
		if writer == nil {
			return nil, err
		}
		if w == nil {
			w = b.newWaiter()
			defer w.leave()
		}

		// Do not wait for a writer on this goroutine, because it cannot end while the goroutine is blocked. A read also
		// skips the wait if the writer is overdue, meaning that an earlier statement has already timed out waiting for
		// it.
		if writer.goroutine == w.goroutine || writer.overdue && s.canRunBeside() {
			return writer, nil
		}

		w.await(s.Ctx, writer, b.scope.ConnectionTimeout())

		// The request may have ended during the wait. Check that before touching the branch, because in a hold, the
		// branch may already belong to the next call.
		if err := s.tx.scope.Turns.MayContinue(s.Ctx); err != nil {
			return nil, err
		}
		if err := b.MakeIdle(); err != nil { // another goroutine may have left a result open on the connection
			return nil, err
		}

		// If the writer is still current, the wait has timed out.
		writer.overdue = b.current == writer
		if writer.overdue && !s.canRunBeside() {
			return nil, b.Fail(wire.Conflict(wire.LockTimeout, wire.Errorf("transactions-overlap", "local transactions in the same request overlap: one had uncommitted writes and did not end within "+
				"%v, while another goroutine waited to write. If the first waits for the second, run them one after the other, or use one transaction",
				b.scope.ConnectionTimeout().Round(time.Millisecond))))
		}
	}
}

// canRunBeside reports whether the statement appears to change neither data nor session state. Such a statement can run
// inside the writer's savepoint, because it has no effects for the writer's rollback to undo.
func (s *Statement) canRunBeside() bool { return !s.traits.Write && !s.traits.Session }

// becomeCurrent makes tx the current transaction, and suspends the previous one, which must not have written. It
// returns the SQL that sets the savepoint for tx. If tx was suspended, that SQL also restores its SET LOCAL values and
// nested savepoints.
// In PostgreSQL, the SQL in before directly precedes a new savepoint.
func (tx *Tx) becomeCurrent(before ...string) (statements []string, err error) {
	b := tx.branch
	if b.current != nil {
		if err := b.current.suspend(); err != nil {
			return nil, err
		}
	}
	b.current = tx

	switch {
	case !b.Dialect.ErrorAborts && tx.implicit:
		// In MariaDB and MySQL, a single statement needs no savepoint, because an error undoes only that statement.
	case !b.Dialect.NestsSavepoints:
		// In MariaDB and MySQL, the new savepoint replaces the previous one with the same name.
		statements = []string{"SAVEPOINT " + txSavepoint}
	case b.savepoint != unused:
		// In PostgreSQL, savepoints with the same name pile up, so release the previous one first. No SQL is needed if
		// the existing savepoint is unused, meaning that no statement has run in it yet.
		statements = slices.Concat(b.releaseTxSavepoint(), before, []string{"SAVEPOINT " + txSavepoint})
	}
	b.savepoint = used

	return slices.Concat(statements, tx.resumeSettings(tx.ReadOnly), tx.resumeSavepoints()), nil
}

// suspend lets another transaction use the connection. It saves and reverts this transaction's SET LOCAL values, so
// that the other transaction does not inherit a role or tenant.
func (tx *Tx) suspend() error {
	// Restart write detection, so that the other transaction's writes are not attributed to this one.
	tx.Restart()

	// When the transaction resumes, its settings are reapplied first and the application's savepoints are recreated
	// afterwards. If the original order was SAVEPOINT and then SET LOCAL, rolling back to that savepoint would no
	// longer undo the setting. Mark such savepoints as inexact, so that an attempt to roll back to one fails the run.
	for i := range tx.nested {
		tx.nested[i].inexact = tx.nested[i].settingChanges != tx.settings.changes
	}
	return tx.suspendSettings()
}

// resumeSavepoints returns the SQL that recreates the application's own savepoints after a suspension. A suspended
// transaction has not written, so all of them can be set at the current position.
func (tx *Tx) resumeSavepoints() (statements []string) {
	for _, s := range tx.nested {
		statements = append(statements, "SAVEPOINT "+s.name)
	}
	return statements
}

// readsBesideInSavepoint reports whether the database supports read-only savepoints, as PostgreSQL does. If so, a read
// beside a writer runs in a read-only savepoint, so that it cannot write through a stored function. In MariaDB and
// MySQL, the library checks for writes after the read instead.
func (b *Branch) readsBesideInSavepoint() bool { return b.Dialect.SetReadOnly != "" }

// beginBeside returns the SQL that lets a statement read while writer stays the current transaction.
func (s *Statement) beginBeside(writer *Tx) ([]string, error) {
	b := s.branch
	tx := s.tx
	switch {
	case !s.canRunBeside():
		return nil, b.scope.Failures.Fail(Overlap("one is still open with uncommitted writes, and another tried to write"))
	case writer.aborted: // after an error, PostgreSQL rejects every statement until the writer rolls back
		return nil, b.scope.Failures.Fail(Overlap("one is still open after an error, and another tried to read"))
	}

	s.beside = true
	if s.traits.Read {
		writer.readsBeside++ // if the writer rolls back later, this was a dirty read, and the request must not succeed
	}

	if b.readsBesideInSavepoint() {
		statements := []string{"SAVEPOINT " + besideSavepoint}
		if b.Settings.IsTracking { // the reader must not inherit the writer's tenant or role
			statements = append(statements, b.Dialect.Settings.Suspend())
		}
		return slices.Concat(statements, tx.resumeSettings(tx.ReadOnly), []string{b.Dialect.ForbidWrites}, tx.resumeSavepoints()), nil
	}

	// In MariaDB and MySQL, a read needs no setup. However, the statement may be a command such as RELEASE SAVEPOINT,
	// which would fail because only the writer's savepoints exist in the database. To avoid that error, first create
	// each savepoint that the statement names. If the writer has a savepoint of the same name, fail the run rather than
	// replace it.
	var statements []string
	for _, own := range s.traits.Savepoints {
		if lastNamed(writer.nested, own.Name) >= 0 {
			return nil, b.scope.Failures.Fail(Overlap("both use the savepoint " + own.Name))
		}
		statements = append(statements, "SAVEPOINT "+own.Name)
	}
	return statements, nil
}

// hiddenWrite returns the failure for a statement that was allowed to run beside a writer because it looked like a
// read, but then tried to write, for example through a stored function.
func hiddenWrite() *wire.Failure {
	return Overlap("one is still open with uncommitted writes, and a query in another also writes")
}

// endBeside cleans up after a read beside a writer, so that the writer can continue. It returns no error: if its SQL
// fails, the branch records the error and can no longer be prepared.
func (s *Statement) endBeside() {
	b := s.branch
	tx := s.tx
	if !b.readsBesideInSavepoint() {
		if wrote, err := b.HasWritten(&tx.Writes); err == nil && wrote {
			_ = b.scope.Failures.Fail(hiddenWrite())
		}
	}

	var statements []string
	switch {
	case tx.aborted: // the read failed, so the database accepts nothing but the rollback below
	case !tx.implicit: // the reader's transaction stays open, so save its settings for its next statement
		_ = tx.suspend()
	case b.Settings.IsTracking:
		// A single statement has no settings to save, but it may have called a function that changed the session. The
		// rollback below would silently undo that change, so first call Concordat's suspend_settings routine, which
		// raises an error if it detects the change.
		statements = []string{b.Dialect.Settings.Suspend()}
	}

	if check := b.Dialect.CheckNoWrites; check != "" && !tx.aborted {
		statements = append(statements, check)
	}
	if b.readsBesideInSavepoint() { // the savepoint has not written, so this undoes nothing but settings
		_ = b.Send(append(statements, "ROLLBACK TO SAVEPOINT "+besideSavepoint, "RELEASE SAVEPOINT "+besideSavepoint)...)
	}
}

// otherReaders returns the other open transactions that have read data, except for those that checkLostUpdate has
// already marked as stale.
func (tx *Tx) otherReaders() (readers []*Tx) {
	for _, other := range tx.branch.open {
		if other != tx && other.read && !other.stale {
			readers = append(readers, other)
		}
	}
	return readers
}

// checkLostUpdate runs when the current transaction commits. Suppose that local transaction A reads a row, local
// transaction B updates it and commits, and A then overwrites it. The database sees a single transaction, so it cannot
// detect the lost update. If the isolation level promises to prevent lost updates, the library fails the run instead.
//
// The check has two steps. When B commits its write, A is marked as stale, because what A read may be out of date. If A
// later commits a write, the run fails. The library does not track rows, so it assumes that both transactions used the
// same ones.
func (tx *Tx) checkLostUpdate() error {
	readers := tx.otherReaders()
	if !tx.stale && len(readers) == 0 {
		return nil
	}
	if wrote, err := tx.hasWritten(); err != nil || !wrote {
		return err
	}

	if tx.stale {
		switch prevents, err := tx.branch.PreventsLostUpdates(); {
		case err != nil:
			return err
		case prevents:
			return tx.scope.Failures.Fail(Overlap("one wrote between another's read and commit, risking a lost " +
				"update that the isolation level should prevent"))
		}
	}

	for _, reader := range readers {
		reader.stale = true
	}
	return nil
}

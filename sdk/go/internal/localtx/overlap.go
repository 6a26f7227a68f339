package localtx

// This file handles local transactions that are open at the same time in one request. They share the branch's
// connection, so they do not block each other, and rolling back to one transaction's savepoint would undo the other's
// work too. Only one of them at a time, called the current transaction, therefore has savepoints in the database.
//
// Suppose that A is current, and B sends a statement:
//
//   - If A has not written, it has nothing to roll back. It is suspended, and B becomes current.
//   - If A has written and began on this goroutine, waiting would deadlock. A read runs "beside" A, meaning inside A's
//     savepoint, where it sees A's writes. A write fails the run.
//   - Otherwise, B waits for A to end. After the lock timeout, a read runs beside A, and a write fails with a conflict.

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// besideSavepoint marks the start of a read that runs inside another transaction's savepoint.
const besideSavepoint = "concordat_read"

// Overlap returns the failure for local transactions that cannot be isolated on one connection.
func Overlap(what string) *wire.Failure {
	return wire.RollbackOnly("local transactions of one request overlap: "+what+
		". They share one connection, so run them one after the other, or use one transaction. A statement on the pool is a transaction too", nil)
}

// hasWritten reports whether the transaction has anything to roll back, asking the database if no write is known.
func (tx *Tx) hasWritten() (bool, error) {
	b := tx.branch
	if b.current != tx {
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

// awaitWriter waits for any other open transaction that has written. If waiting is impossible or has timed out, it
// returns that writer, and the statement must run beside it.
func (s *Statement) awaitWriter() (*Tx, error) {
	b := s.branch
	for {
		writer, err := s.tx.otherWriter()
		if writer == nil {
			return nil, err
		}
		if writer.goroutine == GoroutineID() || writer.overdue && s.canRunBeside() {
			return writer, nil
		}

		writer.await(s.Ctx, b.scope.ConnectionTimeout())

		// Check before touching the branch. If the request ended while we waited, the hold's next call may own it now.
		if err := s.tx.scope.Turns.MayContinue(s.Ctx); err != nil {
			return nil, err
		}
		if err := b.MakeIdle(); err != nil {
			return nil, err
		}

		writer.overdue = b.current == writer
		if writer.overdue && !s.canRunBeside() {
			return nil, b.Fail(wire.Conflict(wire.LockTimeout, fmt.Errorf("local transactions of one request overlap: one has written and did not end within %v, while "+
				"another goroutine waited to write. If the first waits for the second, run them one after the other, or use one transaction",
				b.scope.ConnectionTimeout().Round(time.Millisecond))))
		}
	}
}

func (s *Statement) canRunBeside() bool { return !s.traits.Write && !s.traits.Session }

// await releases the request lock, waits up to d for the transaction to end, and reacquires the lock.
func (tx *Tx) await(ctx context.Context, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()

	tx.scope.Turns.EndTurn()
	select {
	case <-tx.ended:
	case <-tx.scope.Failures.Failed():
	case <-timer.C:
	case <-ctx.Done():
	}
	tx.scope.Turns.turn <- struct{}{}
}

// becomeCurrent suspends the current transaction, which must not have written, and returns the SQL to start or resume
// tx.
func (tx *Tx) becomeCurrent() (statements []string, err error) {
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
		statements = []string{"SAVEPOINT " + txSavepoint}
	case b.savepoint != unused:
		statements = append(b.releaseTxSavepoint(), "SAVEPOINT "+txSavepoint)
	}
	b.savepoint = used

	return slices.Concat(statements, tx.resumeSettings(tx.ReadOnly), tx.resumeSavepoints()), nil
}

func (tx *Tx) suspend() error {
	tx.Restart()
	for i := range tx.nested {
		tx.nested[i].inexact = tx.nested[i].settingChanges != tx.settings.changes
	}
	return tx.suspendSettings()
}

// resumeSavepoints recreates the application's savepoints. The transaction has not written, so their position is
// unchanged.
func (tx *Tx) resumeSavepoints() (statements []string) {
	for _, s := range tx.nested {
		statements = append(statements, "SAVEPOINT "+s.name)
	}
	return statements
}

// readsBesideInSavepoint reports whether a read beside a writer runs in a read-only savepoint. If the database does not
// support that, the library checks for writes afterwards.
func (b *Branch) readsBesideInSavepoint() bool { return b.Dialect.SetReadOnly != "" }

// beginBeside returns the SQL that lets a statement read while writer stays the current transaction.
func (s *Statement) beginBeside(writer *Tx) ([]string, error) {
	b := s.branch
	tx := s.tx
	switch {
	case !s.canRunBeside():
		return nil, b.scope.Failures.Fail(Overlap("one has written and is still open, and another wants to write"))
	case writer.aborted:
		return nil, b.scope.Failures.Fail(Overlap("one has failed and is still open, and another wants to read"))
	}
	s.beside = true
	if s.traits.Read {
		writer.readsBeside++
	}

	if b.readsBesideInSavepoint() {
		statements := []string{"SAVEPOINT " + besideSavepoint}
		if b.TracksSettings { // the reader must not inherit the writer's tenant or role
			statements = append(statements, b.Dialect.Settings.Suspend())
		}
		return slices.Concat(statements, tx.resumeSettings(true), tx.resumeSavepoints()), nil
	}

	// In this database, the reader's savepoint would replace a writer's savepoint with the same name.
	var statements []string
	for _, own := range s.traits.Savepoints {
		if lastNamed(writer.nested, own.Name) >= 0 {
			return nil, b.scope.Failures.Fail(Overlap("both use the savepoint " + own.Name))
		}
		statements = append(statements, "SAVEPOINT "+own.Name)
	}
	return statements, nil
}

func hiddenWrite() *wire.Failure {
	return Overlap("one has written and is still open, and a query of another writes too")
}

// endBeside returns the connection to the writer. An error marks the branch as lost.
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
	case tx.aborted:
	case !tx.implicit:
		_ = tx.suspend()
	case b.TracksSettings:
		statements = []string{b.Dialect.Settings.Suspend()}
	}
	if b.readsBesideInSavepoint() { // the savepoint was read-only, so this undoes nothing but settings
		_ = b.Send(append(statements, "ROLLBACK TO SAVEPOINT "+besideSavepoint, "RELEASE SAVEPOINT "+besideSavepoint)...)
	}
}

// otherReaders returns the open transactions whose reads a write of tx would make stale.
func (tx *Tx) otherReaders() (readers []*Tx) {
	for _, other := range tx.branch.open {
		if other != tx && other.read && !other.stale {
			readers = append(readers, other)
		}
	}
	return readers
}

// checkLostUpdate runs when the current transaction commits. Suppose that A reads a row, B updates it and commits, and
// A then overwrites it. The database sees a single transaction, so it cannot detect the lost update. If the isolation
// level promises to prevent lost updates, the library fails the run instead.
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
			return tx.scope.Failures.Fail(Overlap("one has read, another has written since, and now the first commits a write, " +
				"which could be a lost update that the isolation level forbids"))
		}
	}
	for _, reader := range readers {
		reader.stale = true
	}
	return nil
}

package localtx

// Local transactions that overlap share the branch's connection. They do not lock each other out, and the rollback of
// one would undo the other. So only one of them, the current one, has savepoints. When another sends a statement:
//
//   - If the current one has not written, it is suspended. It has nothing to roll back, so it needs no savepoint.
//   - If it has, and the same goroutine has begun it, it cannot end first. A read runs beside it, and a write fails the run.
//   - Otherwise the statement waits for it, as for a lock. After the lock timeout, a read runs beside it, and a write has
//     a conflict.

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// besideSavepoint is the start of a read beside a writer.
const besideSavepoint = "concordat_read"

// Overlap returns the failure for local transactions that one connection cannot keep apart.
func Overlap(what string) *wire.Failure {
	return wire.RollbackOnly("local transactions of one request overlap: "+what+
		". They share one connection, so run them one after the other, or use one transaction. A statement on the pool is a transaction too", nil)
}

// hasWritten reports whether the transaction has anything to roll back. Only the database can say no.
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

// awaitWriter waits while another transaction has written and is open. If the statement must go on although that writer
// has not ended, it returns the writer.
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

		// If the statement's request has ended meanwhile, a held branch may belong to the next one. So do not touch it yet.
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

// await gives up the turn until the transaction ends, or for d.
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

// becomeCurrent suspends the current transaction, which has not written. It returns the SQL that starts or continues tx.
func (tx *Tx) becomeCurrent() (statements []string, err error) {
	b := tx.branch
	if b.current != nil {
		if err := b.current.suspend(); err != nil {
			return nil, err
		}
	}
	b.current = tx

	switch {
	case !b.Dialect.ErrorAborts && tx.implicit: // a failed statement undoes only itself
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

// resumeSavepoints sets the application's savepoints again. It has not written, so they all mark the same data.
func (tx *Tx) resumeSavepoints() (statements []string) {
	for _, s := range tx.nested {
		statements = append(statements, "SAVEPOINT "+s.name)
	}
	return statements
}

// readsBesideInSavepoint reports whether a read-only savepoint keeps a read beside a writer from writing. Otherwise the
// library asks afterwards whether it has.
func (b *Branch) readsBesideInSavepoint() bool { return b.Dialect.SetReadOnly != "" }

// beginBeside returns the SQL that lets a statement read while writer stays the current transaction.
func (s *Statement) beginBeside(writer *Tx) ([]string, error) {
	b, tx := s.branch, s.tx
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
		if b.TracksSettings { // the reader must not have the writer's tenant or role
			statements = append(statements, b.Dialect.Settings.Suspend())
		}
		return slices.Concat(statements, tx.resumeSettings(true), tx.resumeSavepoints()), nil
	}

	// Where savepoints do not nest, one of the reader would replace the writer's of the same name.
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

// endBeside gives the connection back to the writer. An error loses the branch.
func (s *Statement) endBeside() {
	b, tx := s.branch, s.tx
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
	case b.TracksSettings: // it fails if the rollback would undo a change for the session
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

// checkLostUpdate is called when the current transaction commits. To the database all local transactions are one, so at
// no isolation level would it notice that one overwrites what another has changed since its read. So the library keeps
// the promise of the levels that prevent that.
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

package request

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
)

// besideSavepoint is the start of a read beside a writer.
const besideSavepoint = "concordat_read"

// hasWritten reports whether the transaction has anything to roll back. Only the database can say no.
func (tx *Tx) hasWritten() (bool, error) {
	b := tx.Branch
	if b.current != tx {
		return false, nil
	}

	var err error
	if !tx.wrote {
		tx.wrote, err = b.protocol.hasWritten(b.r.ctx, tx)
	}
	return tx.wrote, b.loseAfter(err)
}

// otherWriter returns the current transaction if it has written and is not tx.
func (tx *Tx) otherWriter() (*Tx, error) {
	current := tx.Branch.current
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
	b, r := s.Branch, s.Branch.r
	for {
		writer, err := s.tx.otherWriter()
		if writer == nil {
			return nil, err
		}
		if writer.goroutine == goroutineID() || writer.overdue && s.canRunBeside() {
			return writer, nil
		}

		writer.await(s.Ctx, r.connectionTimeout())
		if err := r.mayContinue(s.Ctx); err != nil {
			return nil, err
		}
		if _, err := r.branch(s.Ctx, b.pool, ""); err != nil {
			return nil, err
		}

		writer.overdue = b.current == writer
		if writer.overdue && !s.canRunBeside() {
			return nil, b.fail(conflict(LockTimeout, fmt.Errorf("local transactions overlap: one has written and did not end within %v, while "+
				"another goroutine waited to write. If the first waits for the second, run them one after the other, or use one transaction",
				r.connectionTimeout().Round(time.Millisecond))))
		}
	}
}

func (s *Statement) canRunBeside() bool { return !s.traits.Write && !s.traits.Session }

// await gives up the turn until the transaction ends, or for d.
func (tx *Tx) await(ctx context.Context, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()

	tx.Request.endTurn()
	select {
	case <-tx.ended:
	case <-tx.Request.failed:
	case <-timer.C:
	case <-ctx.Done():
	}
	tx.Request.turn <- struct{}{}
}

// becomeCurrent suspends the current transaction, which has not written. It returns the SQL that starts or continues tx.
func (tx *Tx) becomeCurrent() (statements []string, err error) {
	b := tx.Branch
	if b.current != nil {
		if err := b.current.suspend(); err != nil {
			return nil, err
		}
	}
	b.current = tx

	switch {
	case !b.postgres && tx.implicit: // there, a failed statement undoes only itself
	case !b.postgres: // and a savepoint replaces an earlier one of its name
		statements = []string{"SAVEPOINT " + txSavepoint}
	case b.savepoint != unused:
		statements = append(b.releaseTxSavepoint(), "SAVEPOINT "+txSavepoint)
	}
	b.savepoint = used

	return slices.Concat(statements, tx.resumeSettings(tx.readOnly), tx.resumeSavepoints()), nil
}

func (tx *Tx) suspend() error {
	tx.counters = nil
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

// beginBeside returns the SQL that lets a statement read while writer stays the current transaction.
func (s *Statement) beginBeside(writer *Tx) ([]string, error) {
	b, tx := s.Branch, s.tx
	switch {
	case !s.canRunBeside():
		return nil, b.r.Fail(overlap("one has written and is still open, and another wants to write"))
	case writer.aborted:
		return nil, b.r.Fail(overlap("one has failed and is still open, and another wants to read"))
	}
	s.beside = true
	if s.traits.Read {
		writer.readsBeside++
	}

	if b.postgres {
		statements := []string{"SAVEPOINT " + besideSavepoint}
		if b.tracksSettings() { // the reader must not have the writer's tenant or role
			statements = append(statements, suspendSettings)
		}
		return slices.Concat(statements, tx.resumeSettings(true), tx.resumeSavepoints()), nil
	}

	// In MariaDB and MySQL, a savepoint of the reader would replace the writer's of the same name.
	var statements []string
	for _, own := range s.traits.Savepoints {
		if lastNamed(writer.nested, own.Name) >= 0 {
			return nil, b.r.Fail(overlap("both use the savepoint " + own.Name))
		}
		statements = append(statements, "SAVEPOINT "+own.Name)
	}
	return statements, nil
}

func hiddenWrite() *Failure {
	return overlap("one has written and is still open, and a query of another writes too")
}

// endBeside gives the connection back to the writer. An error loses the branch.
func (s *Statement) endBeside() {
	b, tx := s.Branch, s.tx
	if !b.postgres {
		wrote, err := b.protocol.hasWritten(b.r.ctx, tx)
		if b.loseAfter(err) == nil && wrote {
			_ = b.r.Fail(hiddenWrite())
		}
	}

	var statements []string
	switch {
	case tx.aborted:
	case !tx.implicit:
		_ = tx.suspend()
	case b.tracksSettings(): // it fails if the rollback would undo a change for the session
		statements = []string{suspendSettings}
	}
	if b.postgres { // the savepoint was read-only, so this undoes nothing but settings
		_ = b.send(append(statements, "ROLLBACK TO SAVEPOINT "+besideSavepoint, "RELEASE SAVEPOINT "+besideSavepoint)...)
	}
}

// otherReaders returns the open transactions whose reads a write of tx would make stale.
func (tx *Tx) otherReaders() (readers []*Tx) {
	for _, other := range tx.Branch.open {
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
		switch prevents, err := tx.Branch.preventsLostUpdates(); {
		case err != nil:
			return err
		case prevents:
			return tx.Request.Fail(overlap("one has read, another has written since, and now the first commits a write, " +
				"which could be a lost update that the isolation level forbids"))
		}
	}
	for _, reader := range readers {
		reader.stale = true
	}
	return nil
}

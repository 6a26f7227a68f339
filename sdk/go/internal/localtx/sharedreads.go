package localtx

// In PostgreSQL, an error aborts the whole transaction, so each statement needs a savepoint to let the application
// handle the error and continue. That would double the round trips of a read-heavy request. Consecutive plain reads
// (queries with no visible side effects) outside local transactions therefore share one savepoint, until the branch
// first writes.
//
// If one read fails, the rollback also undoes the earlier reads. That is harmless unless one had a hidden write, for
// example through a view. The database can detect this case, because the branch had not written before.

import (
	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// writeHistory records whether a branch has written, across all its calls.
type writeHistory int

const (
	hasNotWritten  writeHistory = iota
	mayHaveWritten              // a hidden write is possible, so the database must be asked
	hasWritten
)

// sharedReads describes the plain reads that have run in the open savepoint.
type sharedReads struct {
	count int
	open  bool // the last read succeeded, so the next may share the savepoint
}

// mayShare reports whether the statement is a read that may share a savepoint.
func (s *Statement) mayShare() bool {
	return s.traits.PlainRead && s.tx.implicit && s.branch.Dialect.SelectHasEverWritten != ""
}

// enterSavepoint makes the statement's transaction current, and returns the SQL that sets up its savepoint.
func (s *Statement) enterSavepoint() (statements []string, err error) {
	b := s.branch
	joins := s.mayShare() && b.shared.open
	if joins && b.history == mayHaveWritten {
		if err := b.askHistory(); err != nil {
			return nil, err
		}
	}

	if joins && b.history == hasNotWritten {
		b.current = s.tx
	} else if statements, err = s.tx.becomeCurrent(); err != nil {
		return nil, err
	}

	if s.mayShare() {
		b.shared = sharedReads{count: b.shared.count + 1}
	}
	return statements, nil
}

// askHistory asks the database whether the branch has ever written. An error marks the branch as lost.
func (b *Branch) askHistory() error {
	answer, err := b.Ask(b.Dialect.SelectHasEverWritten)
	b.history = hasWritten
	if answer == "false" {
		b.history = hasNotWritten
	}
	return b.LoseAfter(err)
}

// noteInHistory updates the branch's write history for a statement that is about to be sent. A read inside a local
// transaction counts as a possible write. Otherwise, an application that followed the advice in endSharedRead's error,
// and moved a query with side effects into its own transaction, could still get that error.
func (s *Statement) noteInHistory() {
	switch b := s.branch; {
	case s.traits.Write:
		b.history = hasWritten
	case !s.mayShare():
		b.history = max(b.history, mayHaveWritten)
	}
}

// endSharedRead ends the implicit transaction of the latest shared read, and fails the run if a write was undone.
func (s *Statement) endSharedRead() {
	b := s.branch
	if !s.tx.aborted {
		_ = s.tx.commit() // errors are recorded in the branch or the run
		b.shared.open = s.err == nil
		return
	}

	undoesOthers := b.shared.count > 1
	b.shared = sharedReads{}
	if s.tx.rollback() != nil || !undoesOthers || b.askHistory() != nil {
		return
	}
	if b.history == hasWritten {
		_ = b.Fail(wire.RollbackOnly("a read has written, as through a view, and the rollback after a later read's error has undone that; "+
			"run the read that writes in a local transaction of its own", branch.Final(s.err)))
	}
}

// closeSharedReads returns the SQL to send after releasing the savepoint. It checks the settings once for all reads.
func (b *Branch) closeSharedReads() []string {
	count := b.shared.count
	b.shared = sharedReads{}

	switch {
	case count == 0, !b.TracksSettings:
		return nil
	case count == 1:
		return []string{b.Dialect.Settings.Restore()}
	}
	return []string{b.Dialect.Settings.EndSharedReads()}
}

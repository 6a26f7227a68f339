package localtx

// In PostgreSQL, an error aborts the whole transaction, so each statement needs a savepoint to let the application
// handle the error and continue. That would double the round trips of a read-heavy request. To avoid this cost,
// consecutive plain reads share one savepoint. A plain read is a query with no visible side effects. Reads share a
// savepoint only outside local transactions, and only until the branch's first write.
//
// If one read fails, rolling back to the shared savepoint also undoes the earlier reads. That is harmless unless one of
// them made a write that is not apparent from its SQL, for example through a view that calls a function. After such a
// rollback, the library therefore asks PostgreSQL whether the branch has ever written. The branch had not written
// before these reads, so if it has now, the rollback undid a write, and the run fails.

import (
	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// writeHistory records whether a branch has written, in this call or in an earlier call of the same hold.
type writeHistory int

const (
	hasNotWritten  writeHistory = iota
	mayHaveWritten              // the SQL showed no write, but only the database can rule one out
	hasWritten
)

// sharedReads describes the plain reads that have run in the open savepoint.
type sharedReads struct {
	count int
	open  bool // the last read succeeded, so the next may share the savepoint
}

// mayShare reports whether the statement is a plain read outside a local transaction, in a database that can tell
// whether the branch has ever written.
func (s *Statement) mayShare() bool {
	return s.traits.PlainRead && s.tx.implicit && s.branch.Dialect.SelectHasEverWritten != ""
}

// enterSavepoint gives the connection to the statement's transaction, and returns the SQL that sets its savepoint. It
// returns no SQL if the statement can share the previous read's savepoint.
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
		b.shared = sharedReads{count: b.shared.count + 1} // open stays false until this read has succeeded
	}
	return statements, nil
}

// askHistory asks the database whether the branch has ever written. An error makes the branch unusable.
func (b *Branch) askHistory() error {
	answer, err := b.Ask(b.Dialect.SelectHasEverWritten)
	b.history = hasWritten
	if answer == "false" {
		b.history = hasNotWritten
	}
	return b.LoseAfter(err)
}

// noteInHistory updates the branch's write history for a statement that is about to be sent.
//
// Any statement that cannot share a savepoint counts as a possible write. For example, suppose that a plain read inside
// a local transaction writes through a view. If the history ignored that read, later reads would still share a
// savepoint. If one of them failed, endSharedRead would find that the branch had written. It would wrongly conclude
// that its rollback had undone the write, and fail the run.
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

	// The read failed, so roll back. If that undoes earlier reads too, check that none of them wrote.
	undoesOthers := b.shared.count > 1
	b.shared = sharedReads{}
	if s.tx.rollback() != nil || !undoesOthers || b.askHistory() != nil {
		return
	}
	if b.history == hasWritten {
		_ = b.Fail(wire.RollbackOnly("a read had a side effect, such as a write through a view, which was undone "+
			"when a later read failed; run the read with the side effect in its own local "+
			"transaction", branch.Final(s.err)))
	}
}

// closeSharedReads ends the sharing, and returns the SQL to send after the savepoint is released. Even a plain read can
// change a setting, through a view that calls a function. After a single read, the SQL restores the settings, as at the
// end of any local transaction. After several reads, it raises an error if a setting has changed, because the later
// reads may have run with the wrong setting.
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

package localtx

// Where an error aborts the transaction, each statement needs a savepoint, so that the application can catch the error and
// go on. That would double the round trips of a request that mostly reads. So plain reads that follow each other outside
// local transactions share one savepoint, until the branch first writes.
//
// The rollback after a failed read then also undoes the reads before it. That loses nothing, unless one has written through
// a view. The database tells, because the branch had not written before.

import (
	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// writeHistory is what is known about the writes of a branch, over all its calls.
type writeHistory int

const (
	hasNotWritten  writeHistory = iota
	mayHaveWritten              // a statement has failed or was no plain read outside a local transaction, or a call has written or was undone
	hasWritten
)

// sharedReads describes the open savepoint, if plain reads outside local transactions have run in it.
type sharedReads struct {
	count int
	open  bool // the last one has succeeded, so the next may join them
}

// mayShare reports whether the statement is a read that may share a savepoint.
func (s *Statement) mayShare() bool {
	return s.traits.PlainRead && s.tx.implicit && s.branch.Dialect.SelectHasEverWritten != ""
}

// enterSavepoint makes the statement's transaction the current one, and returns the SQL for that.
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

// askHistory finds out whether the branch has ever written. An error loses the branch.
func (b *Branch) askHistory() error {
	answer, err := b.Ask(b.Dialect.SelectHasEverWritten)
	b.history = hasWritten
	if answer == "false" {
		b.history = hasNotWritten
	}
	return b.LoseAfter(err)
}

// noteInHistory records a statement that is about to be sent. A read in a local transaction counts like any other statement,
// because that is where the application is told to put one that writes.
func (s *Statement) noteInHistory() {
	switch b := s.branch; {
	case s.traits.Write:
		b.history = hasWritten
	case !s.mayShare():
		b.history = max(b.history, mayHaveWritten)
	}
}

// endSharedRead ends the transaction of a statement that is the last of the branch's shared reads.
func (s *Statement) endSharedRead() {
	b := s.branch
	if !s.tx.aborted {
		_ = s.tx.commit() // an error loses the branch or fails the run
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

// closeSharedReads returns the SQL that follows the release of the savepoint. It compares the settings once for all its reads.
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

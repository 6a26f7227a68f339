package localtx

// In PostgreSQL, an error aborts the whole transaction, so each statement needs a savepoint to let the application
// handle the error and continue. That would double the round trips of a read-heavy request. To avoid this cost,
// consecutive plain reads outside local transactions share one savepoint. A plain read is a query with no visible side
// effects.
//
// If one read fails, rolling back to the shared savepoint also undoes the earlier reads. That is harmless unless one of
// them made a write that is not apparent from its SQL, for example through a view that calls a function. After such a
// rollback, the library therefore asks PostgreSQL whether the reads had written, and fails the run if they had.
//
// PostgreSQL can tell that for the first savepoint of a call. Any other needs a baseline, which one or two reads should
// not pay for. The third read in a row therefore takes the baseline, and sets the savepoint that later ones share.

import (
	"encoding/hex"
	"fmt"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

const (
	readsBeforeBaseline = 2
	maxSharedText       = 1 << 20 // after reads of this length in total, the next one gets a new savepoint
)

// sharedReads describes the plain reads that have run in the open savepoint.
type sharedReads struct {
	count     int
	earlier   int  // the reads in a row before these, each of which had its own savepoint
	open      bool // the last read succeeded
	checkable bool // after a rollback, the database can tell whether they wrote

	texts  []string // of the reads that have succeeded, which tell the database what a rollback may have undone
	length int      // of those texts
}

// mayShare reports whether the statement is a plain read outside a local transaction, in a database that lets reads
// share a savepoint.
func (s *Statement) mayShare() bool {
	return s.traits.PlainRead && s.tx.implicit && s.branch.Dialect.BeginSharedReads != ""
}

// enterSavepoint gives the connection to the statement's transaction, and returns the SQL that sets its savepoint. It
// returns no SQL if the statement can share the previous read's savepoint.
func (s *Statement) enterSavepoint() ([]string, error) {
	b := s.branch
	if !s.mayShare() {
		return s.tx.becomeCurrent()
	}
	followsRead := b.shared.open && b.Settings.SharesReads() && b.shared.length < maxSharedText
	if followsRead && b.shared.checkable {
		b.current = s.tx
		b.shared.count++
		b.shared.open = false // until this read has succeeded
		return nil, nil
	}

	earlier := 0
	if followsRead {
		earlier = b.shared.earlier + 1
	}
	var baseline []string
	if earlier == readsBeforeBaseline {
		baseline = []string{fmt.Sprintf(b.Dialect.BeginSharedReads, b.Depth)}
	}
	isFirst := b.savepoint == unused
	statements, err := s.tx.becomeCurrent(baseline...)
	b.shared = sharedReads{count: 1, earlier: earlier, checkable: isFirst || baseline != nil}
	return statements, err
}

// endSharedRead ends the implicit transaction of the latest shared read, and fails the run if a write was undone.
func (s *Statement) endSharedRead() {
	b := s.branch
	if !s.tx.aborted {
		_ = s.tx.commit() // errors are recorded in the branch or the run
		b.shared.open = s.err == nil
		for _, statement := range s.batch {
			b.shared.texts = append(b.shared.texts, statement.Text)
			b.shared.length += len(statement.Text)
		}
		return
	}

	// The read failed, so roll back. If that undoes earlier reads too, check that none of them wrote.
	undoesOthers, undone := b.shared.count > 1, b.shared.texts
	b.shared = sharedReads{}
	if s.tx.rollback() != nil || !undoesOthers {
		return
	}
	wrote, err := b.Ask(fmt.Sprintf(b.Dialect.SelectSharedWrites, b.Depth), hex.EncodeToString([]byte(strings.Join(undone, "\n"))))
	if b.LoseAfter(err) == nil && wrote != "false" {
		_ = b.Fail(wire.RollbackOnly("read-with-side-effects", "a read had a side effect, such as a write through a view, which was undone "+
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
	case count == 0, !b.Settings.IsTracking:
		return nil
	case count == 1:
		return []string{b.Dialect.Settings.Restore()}
	}
	return []string{b.Dialect.Settings.EndSharedReads()}
}

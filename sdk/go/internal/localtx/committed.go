package localtx

import "slices"

// A request that fails is rolled back as a whole, including the local transactions that its handler has committed. Its
// caller must know whether that discards a write (rule L19 in docs/design/libraries/request.md). The database alone
// cannot tell, because it also counts row locks and writes that were rolled back. This file therefore follows each
// statement until its local transaction commits.

// work counts the statements that may have written, and that have not been rolled back.
type work struct {
	writes  int // statements that look as if they change rows, unless the driver reported that they changed none
	queries int // queries that call a function, which could write

	sites []string // in a survey, the application's lines that made the writes
}

// commitLog describes the statements that the current request has sent in a branch.
type commitLog struct {
	committed work
	sent      int  // the statements that may have written or locked rows, whatever became of them
	failed    bool // a statement has failed, so the database may refuse further queries
}

// ReportRows records how many rows the driver says that the statement changed. Call it from the send function.
func (s *Statement) ReportRows(count int64) {
	s.changedNoRows = count == 0 && s.traits.DML && s.traits.Statements == 1
}

// countWork adds a completed statement to the work of its local transaction.
func (s *Statement) countWork() {
	log := &s.branch.commits
	traits := s.traits

	switch changesRows := traits.Write && (!traits.Read || traits.ContainsDML); {
	case s.err != nil:
		log.failed = true
	case changesRows && !s.changedNoRows:
		log.sent++
		s.tx.work.writes++
		if s.branch.scope.Failures.Survey != nil && !slices.Contains(s.tx.work.sites, s.site) {
			s.tx.work.sites = append(s.tx.work.sites, s.site)
		}
	case traits.Write, traits.GeneratesID: // PostgreSQL can report a row lock or a sequence's next value as a write
		log.sent++
	case traits.Read && !traits.PlainRead:
		log.sent++
		s.tx.work.queries++
	}
}

func (log *commitLog) commit(w work) {
	log.committed.writes += w.writes
	log.committed.queries += w.queries
	log.committed.sites = append(log.committed.sites, w.sites...)
}

// CommittedWriteSites returns, in a survey, the application's lines whose writes a local transaction has committed.
func (b *Branch) CommittedWriteSites() []string {
	b.CompleteStatement()
	return b.commits.committed.sites
}

// SeemsToHaveCommittedWrite is like HasCommittedWrite, but does not ask the database.
func (b *Branch) SeemsToHaveCommittedWrite() bool { return b.commits.committed.writes > 0 }

// HasCommittedWrite reports whether a local transaction of the current request has written and committed.
func (b *Branch) HasCommittedWrite() bool {
	b.CompleteStatement()
	log := b.commits
	seems := b.SeemsToHaveCommittedWrite()

	// PostgreSQL can clear a statement that only looked like a write. It can also reveal a function's write, provided
	// that no other statement would explain its answer. The counters of MySQL include the temporary tables of a read.
	onlyQueries := log.sent > 0 && log.sent == log.committed.queries
	canAsk := !b.Dialect.CountsWrites && !log.failed && b.IsRunning() && b.Call.Lost == nil && b.scope.Ctx.Err() == nil
	if !canAsk || !seems && !onlyQueries {
		return seems
	}

	wrote, err := b.HasWritten(nil)
	return wrote || err != nil
}

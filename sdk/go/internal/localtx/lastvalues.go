package localtx

// A database session remembers the last id that it generated. In MariaDB and MySQL, it also keeps diagnostics of its
// last statement, such as ROW_COUNT(). The application expects each connection to have its own values, but in a branch
// they can be overwritten by the request's other connections, and the diagnostics also by the library's own SQL.

import "github.com/concordat-tx/concordat/sdk/go/internal/wire"

// checkLastValues fails the run if the statement would read a value that may have been overwritten. Otherwise it
// records which values the statement overwrites.
func (s *Statement) checkLastValues(h *Handle) error {
	b := s.branch
	if s.traits.ReadsID && (h.lostID || !h.follows(b.lastGenerator)) {
		return b.scope.Failures.Fail(wire.RollbackOnly("LAST_INSERT_ID, currval or lastval could return an id that another connection of this "+
			"request generated, because they share one session; get the id from the INSERT itself, with "+
			"RETURNING or the driver's generated keys", nil))
	}
	if s.traits.ReadsDiagnostics && (b.SentOwnSQL || h.lostDiagnostics || !h.follows(b.lastSender)) {
		return b.scope.Failures.Fail(wire.RollbackOnly("FOUND_ROWS(), ROW_COUNT() or SHOW WARNINGS would describe the wrong statement, because the "+
			"library or another connection has used the session in between; send both statements in one "+
			"local transaction, with no other statement of the request between them", nil))
	}

	if b.lastSender != nil {
		b.lastSender.lostDiagnostics = true
	}
	b.lastSender = h
	h.lostDiagnostics = false
	b.SentOwnSQL = false

	// A lost id stays lost, because the connection's next write may generate no id, or use another sequence.
	if s.traits.Write || s.traits.GeneratesID {
		if b.lastGenerator != nil && b.lastGenerator != h {
			b.lastGenerator.lostID = true
		}
		b.lastGenerator = h
	}
	return nil
}

// follows reports whether h could be on the same session as previous, which may be nil, even without the library. A
// pool hands out a released connection again, so a query on the pool can ask about the statement before it.
func (h *Handle) follows(previous *Handle) bool {
	return previous == nil || previous == h || previous.released.Load()
}

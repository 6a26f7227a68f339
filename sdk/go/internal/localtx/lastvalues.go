package localtx

// A database session remembers the last id that it generated. In MariaDB and MySQL, it also keeps diagnostics of its
// last statement, such as ROW_COUNT(). The application expects each connection to have its own values, but in a branch
// they can be overwritten by the request's other connections, and the diagnostics also by the library's own SQL.

import (
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A lastValue is something that a session remembers of earlier statements.
type lastValue int

const (
	insertID      lastValue = iota // LAST_INSERT_ID()
	sequenceValue                  // currval and lastval
	diagnostics
	lastValueCount
)

var checkouts atomic.Uint64

// NextCheckout returns the value of Handle.Checkout for a connection that the application takes from its pool now.
func NextCheckout() uint64 { return checkouts.Add(1) }

// checkLastValues fails the run if the statement would read a value that may have been overwritten. Otherwise it
// records which values the statement overwrites.
func (s *Statement) checkLastValues(h *Handle) error {
	b := s.branch
	if s.traits.ReadsID && !b.mayRead(h, insertID) || s.traits.ReadsSequence && !b.mayRead(h, sequenceValue) {
		return b.scope.Failures.Fail(wire.RollbackOnly("last-value-overwritten", "LAST_INSERT_ID, currval or lastval could return an id that another connection of this "+
			"request generated, because they share one session; get the id from the INSERT itself, with "+
			"RETURNING or the driver's generated keys", nil))
	}
	if s.traits.ReadsDiagnostics && (b.Call.SentOwnSQL || !b.mayRead(h, diagnostics)) {
		return b.scope.Failures.Fail(wire.RollbackOnly("last-value-overwritten", "FOUND_ROWS(), ROW_COUNT() or SHOW WARNINGS would describe the wrong statement, because the "+
			"library or another connection has used the session in between; send both statements in one "+
			"local transaction, with no other statement of the request between them", nil))
	}

	h.usedUntil = checkouts.Load()
	b.overwrite(h, diagnostics)
	h.lost[diagnostics] = false
	b.Call.SentOwnSQL = false

	// Any write can advance a sequence, through a trigger or a default. LAST_INSERT_ID() changes less often,
	// because the server restores it when a trigger or function ends. A lost id stays lost: the connection's next
	// write may generate no id, or use another sequence.
	if s.traits.GeneratesID || s.traits.Write {
		b.overwrite(h, sequenceValue)
	}
	if s.traits.GeneratesID || s.traits.Write && s.traits.MayInsert {
		b.overwrite(h, insertID)
	}
	return nil
}

// overwrite makes h the owner of a value, which the previous owner loses.
func (b *Branch) overwrite(h *Handle, value lastValue) {
	if owner := b.owners[value]; owner != nil && owner != h {
		owner.lost[value] = true
	}
	b.owners[value] = h
}

// mayRead reports whether h could see the session's value even without the library. A pool hands out a released
// connection again, so a later checkout can ask about the statement before it.
func (b *Branch) mayRead(h *Handle, value lastValue) bool {
	owner := b.owners[value]
	return !h.lost[value] && (owner == nil || owner == h || owner.released.Load() && h.Checkout > owner.usedUntil)
}

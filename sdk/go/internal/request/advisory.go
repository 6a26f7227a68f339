package request

// An application releases a session lock of PostgreSQL when it believes that its work has committed. In a branch that is
// too early, so the routine keep_locks takes the lock once more, and the prepare turns it into a transaction lock.

import "strings"

// advisoryLocks tracks the session locks of a branch, over all its calls.
type advisoryLocks struct {
	kept    string // the last result of keep_locks
	changed bool   // a statement may have taken or released one since then
}

// keepLocks precedes a statement. It asks the database before and after each one that takes or releases a lock.
func (s *Statement) keepLocks(from *Handle) error {
	b, locks := s.Branch, &s.Branch.locks
	if s.traits.AdvisoryLock {
		// A session gets a lock that it has already, so this connection would not wait for the other.
		if b.locker != nil && b.locker != from && !b.locker.released.Load() {
			return b.r.Fail(overlap("both take session locks, which would not exclude each other"))
		}
		b.locker = from
	}

	changes := s.traits.AdvisoryLock || s.traits.AdvisoryUnlock
	if !changes && !locks.changed || s.tx.aborted || b.r.config.Test {
		return nil
	}

	kept, err := first(b.conn.Query(b.r.ctx, "SELECT concordat.keep_locks($1)", locks.kept))
	if hasState(err, stateSessionLock) {
		return b.fail(b.r.failureOf(err))
	}
	locks.kept, locks.changed = kept, changes
	return b.loseAfter(err)
}

// transfer returns the SQL that leaves the kept locks to the transaction, just before it is prepared.
func (l *advisoryLocks) transfer() []string {
	if l.kept == "" {
		return nil
	}
	return []string{"CALL concordat.transfer_locks('" + strings.ReplaceAll(l.kept, "'", "''") + "')"}
}

package localtx

// An application releases a session lock of PostgreSQL when it believes that its work has committed. In a branch that is
// too early, so the routine keep_locks takes the lock once more, and the prepare turns it into a transaction lock.

// advisoryLocks tracks the session locks of a branch, over all its calls.
type advisoryLocks struct {
	kept    string // the last result of keep_locks
	changed bool   // a statement may have taken or released one since then
}

// keepLocks precedes a statement. It asks the database before and after each one that takes or releases a lock.
func (s *Statement) keepLocks(from *Handle) error {
	b, locks := s.branch, &s.branch.locks
	if s.traits.AdvisoryLock {
		// A session gets a lock that it has already, so this connection would not wait for the other.
		if b.locker != nil && b.locker != from && !b.locker.released.Load() {
			return b.scope.Failures.Fail(Overlap("both take session locks, which would not exclude each other"))
		}
		b.locker = from
	}

	changes := s.traits.AdvisoryLock || s.traits.AdvisoryUnlock
	b.SentSessionLock = b.SentSessionLock || changes
	if !changes && !locks.changed || s.tx.aborted || b.Dialect.Locks == nil {
		return nil
	}

	kept, err := b.Ask(b.Dialect.Locks.Keep(), locks.kept)
	locks.kept, locks.changed = kept, changes
	return b.LoseAfter(err)
}

// transferLocks returns the SQL that leaves the kept locks to the transaction, just before it is prepared.
func (b *Branch) transferLocks() []string {
	// Even if none is kept yet, the last statement may have taken one.
	if !b.SentSessionLock || b.Dialect.Locks == nil {
		return nil
	}
	return []string{b.Dialect.Locks.Transfer(b.locks.kept)}
}

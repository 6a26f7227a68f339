package localtx

// An application releases a PostgreSQL session lock once it believes that its work has committed. In a branch, that is
// too early: the next lock holder would not see the work yet. Concordat's stored routine keep_locks therefore acquires
// the advisory lock a second time, so that it survives the application's unlock. Just before the branch is prepared,
// the lock is converted to a transaction-level lock, which lasts until the global commit.

// keepLocks makes advisory locks outlast the application's unlock, and runs before every statement. The from parameter
// is the application's handle for the connection that sent the statement.
//
// It calls keep_locks before a statement that takes or releases an advisory lock, so that an unlock cannot free the
// lock. It calls the routine again before the following statement, to pick up a lock that has just been taken.
func (s *Statement) keepLocks(from *Handle) error {
	b := s.branch
	locks := &b.SessionLocks
	if s.traits.AdvisoryLock {
		// Suppose that the application takes the same lock on two open connections, and expects the second to wait.
		// Both share the branch's session, and session locks are reentrant, so both would get the lock at once.
		if b.locker != nil && b.locker != from && !b.locker.released.Load() {
			return b.scope.Failures.Fail(Overlap("both take session locks, which would not block each other"))
		}
		b.locker = from
	}

	changes := s.traits.AdvisoryLock || s.traits.AdvisoryUnlock
	locks.AreUsed = locks.AreUsed || changes

	// Skip the routine if no lock is affected, if the transaction accepts only a rollback after an error, or if this
	// database has no such routine.
	if !changes && !locks.HaveChanged || s.tx.aborted || b.Dialect.Locks == nil {
		return nil
	}

	kept, err := b.Ask(b.Dialect.Locks.Keep(locks.Exempt), locks.Kept)
	locks.Kept = kept
	locks.HaveChanged = changes
	return b.LoseAfter(err) // an error makes the branch unusable
}

// transferLocks returns the SQL that moves the kept locks to the transaction, just before it is prepared.
func (b *Branch) transferLocks() []string {
	// Transfer even if nothing is kept yet, because the last statement may have taken a lock.
	if !b.SessionLocks.AreUsed || b.Dialect.Locks == nil {
		return nil
	}
	return []string{b.Dialect.Locks.Transfer(b.SessionLocks.Kept, b.SessionLocks.Exempt)}
}

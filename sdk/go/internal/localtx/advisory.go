package localtx

// An application releases a PostgreSQL session lock once it believes that its work has committed. In a branch, that is
// too early: the next lock holder would not see the work yet. Concordat's stored routine keep_locks therefore acquires
// the advisory lock a second time, so that it survives the application's unlock. Just before the branch is prepared,
// the lock is converted to a transaction-level lock, which lasts until the global commit.

// advisoryLocks tracks a branch's session locks across all its calls.
type advisoryLocks struct {
	kept    string // the last result of keep_locks
	changed bool   // whether a statement may have taken or released a lock since then
}

// keepLocks runs before every statement. It calls keep_locks if this statement or the previous one changes locks.
func (s *Statement) keepLocks(from *Handle) error {
	b := s.branch
	locks := &s.branch.locks
	if s.traits.AdvisoryLock {
		// Session locks are reentrant, so two connections that share the branch's session would not block each other.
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
	locks.kept = kept
	locks.changed = changes
	return b.LoseAfter(err)
}

// transferLocks returns the SQL that moves the kept locks to the transaction, just before it is prepared.
func (b *Branch) transferLocks() []string {
	// Transfer even if nothing is kept yet, because the last statement may have taken a lock.
	if !b.SentSessionLock || b.Dialect.Locks == nil {
		return nil
	}
	return []string{b.Dialect.Locks.Transfer(b.locks.kept)}
}

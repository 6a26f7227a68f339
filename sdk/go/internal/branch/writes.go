package branch

// Writes tracks whether a local transaction or request has written in its branch. A statement that looks like a read
// may call a function that writes, so only the database can confirm that there were no writes.
type Writes struct {
	ReadOnly bool // writes are forbidden
	Wrote    bool // a write or row lock is already known; if false, HasWritten must ask the database

	// counters is the baseline for detecting writes in MariaDB and MySQL: the session's write counters, as they were
	// before the first read. It is nil until then, and always nil in PostgreSQL, which needs no baseline.
	counters []string
}

// Restart discards the baseline. Call it before another local transaction uses the connection, because the counters
// cover the whole session and would attribute that transaction's writes to this one.
func (w *Writes) Restart() { w.counters = nil }

// BeforeRead records the baseline for HasWritten before a statement that looks like a read. tx is the local transaction
// to be checked later, or nil if only the whole request will be. An error makes the branch unusable.
func (b *Branch) BeforeRead(tx *Writes) error {
	return b.LoseAfter(b.protocol.beforeRead(b.scope.Ctx, tx))
}

// HasWritten asks the database whether the local transaction tx wrote, although its statements all looked like reads.
// If tx is nil, it checks the whole request. An error makes the branch unusable.
func (b *Branch) HasWritten(tx *Writes) (bool, error) {
	wrote, err := b.protocol.hasWritten(b.scope.Ctx, tx)
	return wrote, b.LoseAfter(err)
}

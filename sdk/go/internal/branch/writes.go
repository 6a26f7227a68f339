package branch

// Writes tracks whether a local transaction or request has written in its branch. A statement that looks like a read
// may call a function that writes, so only the database can confirm that there were no writes.
type Writes struct {
	ReadOnly bool // writes are forbidden
	Wrote    bool // it is known to have written or locked rows; if false, ask the database

	counters []string // the write counters before the first read, if the dialect uses counters
}

// Restart discards the counters when another transaction is about to run, so that its writes are not counted here.
func (w *Writes) Restart() { w.counters = nil }

// BeforeRead records the baseline for HasWritten before a statement that looks like a read. tx is the local transaction
// to be checked later, or nil if only the whole request will be. An error marks the branch as lost.
func (b *Branch) BeforeRead(tx *Writes) error {
	return b.LoseAfter(b.protocol.beforeRead(b.scope.Ctx, tx))
}

// HasWritten asks the database whether the current local transaction wrote, although its statements all looked like
// reads. If tx is nil, it checks the whole request. An error marks the branch as lost.
func (b *Branch) HasWritten(tx *Writes) (bool, error) {
	wrote, err := b.protocol.hasWritten(b.scope.Ctx, tx)
	return wrote, b.LoseAfter(err)
}

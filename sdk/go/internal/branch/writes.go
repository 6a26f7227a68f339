package branch

// Writes is what is known about the writes of a local transaction, or of a request in its branch.
// A statement that looks like a read may call a function that writes, so only the database can say that there are none.
type Writes struct {
	ReadOnly bool // it must have none
	Wrote    bool // it is known to have written or locked; otherwise the database must be asked

	counters []string // of a dialect that counts writes, before the first read
}

// Restart is called when other transactions run before the next statement of this one. Their writes must not count.
func (w *Writes) Restart() { w.counters = nil }

// BeforeRead is called before a statement that looks like a read. If tx is not nil, HasWritten may be asked about it.
// An error loses the branch.
func (b *Branch) BeforeRead(tx *Writes) error {
	return b.LoseAfter(b.protocol.beforeRead(b.scope.Ctx, tx))
}

// HasWritten asks the database about the current local transaction, whose statements all looked like reads. If tx is nil,
// it asks about the whole request. An error loses the branch.
func (b *Branch) HasWritten(tx *Writes) (bool, error) {
	wrote, err := b.protocol.hasWritten(b.scope.Ctx, tx)
	return wrote, b.LoseAfter(err)
}

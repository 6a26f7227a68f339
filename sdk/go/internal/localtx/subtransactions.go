package localtx

// subtransactions counts a branch's savepoints as PostgreSQL does. A write gives an id to each enclosing savepoint that
// has none, and the id stays in the server's cache until that savepoint, or one around it, is rolled back.
//
// A depth is the position of an open savepoint, from 1: first the calls of a hold, then the current local transaction,
// and then the savepoints inside it.
type subtransactions struct {
	count  int
	before []int // for each open savepoint that has an id, the count before it got one
}

// write records a write inside the savepoint at depth.
func (s *subtransactions) write(depth int) {
	for len(s.before) < depth {
		s.before = append(s.before, s.count)
		s.count++
	}
}

// release records that the savepoint at depth has ended, along with those inside it.
func (s *subtransactions) release(depth int) {
	s.before = s.before[:min(depth-1, len(s.before))]
}

// rollBack records a rollback to the savepoint at depth.
func (s *subtransactions) rollBack(depth int) {
	if depth <= len(s.before) {
		s.count = s.before[depth-1]
	}
	s.release(depth)
}

// txDepth returns the depth of the current local transaction's nth nested savepoint, or of its own if n is 0.
func (b *Branch) txDepth(n int) int { return b.Depth + 1 + n }

// countSubtransactions records a write, and makes the request log a warning if the server's cache is full.
func (tx *Tx) countSubtransactions() {
	b := tx.branch
	b.subtransactions.write(b.txDepth(len(tx.nested)))
	if cached := b.Dialect.CachedSubtransactions; cached > 0 && b.subtransactions.count >= cached {
		tx.scope.ManySubtransactions.Store(true)
	}
}

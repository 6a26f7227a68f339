package request

// At REPEATABLE READ, the default of MariaDB and MySQL, the first plain read fixes the snapshot of the whole branch.
// But a local transaction expects a snapshot of its own: if it locks a row and then reads, it must see what the lock's
// last holder has committed. Nothing shows whether it relies on that, so the application must declare a level.

// checkSnapshot refuses a statement of a transaction that would inherit a snapshot unasked.
func (s *Statement) checkSnapshot() error {
	b, tx, traits := s.Branch, s.tx, s.traits
	p, ok := b.protocol.(*mysqlProtocol)
	if !ok || !traits.Read && !traits.Write {
		return nil
	}

	if p.firstReader == nil {
		plainRead, call := !traits.Write, !traits.Read && !traits.DML
		if plainRead || call {
			p.firstReader = tx
		}
		return nil
	}
	if tx == p.firstReader || tx.implicit || b.r.declaredIsolation() == "REPEATABLE READ" {
		return nil
	}

	if err := b.learnIsolation(); err != nil || b.isolation != "REPEATABLE READ" {
		return err
	}
	option := "with Route.Isolation in a service or WithIsolation in a caller"
	if b.hasEarlierCalls() {
		option = "for the whole service, with ServiceConfig.Default.Isolation"
	}
	return b.r.Fail(RollbackOnly("at REPEATABLE READ, this local transaction would use the snapshot of an earlier read, and miss what was committed since; "+
		"declare the isolation level READ COMMITTED, or REPEATABLE READ to share that snapshot, "+option, nil))
}

package localtx

// At REPEATABLE READ, the default in MariaDB and MySQL, the first nonlocking read establishes the snapshot for the
// whole branch. A later local transaction expects a fresh snapshot, however: if it locks a row and then reads, it must
// see what the previous lock holder committed. The library cannot tell whether the code relies on this, so the
// application must declare an isolation level.

import "github.com/concordat-tx/concordat/sdk/go/internal/wire"

// checkSnapshot fails the run if a transaction would reuse an earlier snapshot without having opted in.
func (s *Statement) checkSnapshot() error {
	b := s.branch
	tx := s.tx
	traits := s.traits
	if !b.Dialect.SharesSnapshot || !traits.Read && !traits.Write {
		return nil
	}

	if b.firstReader == nil {
		plainRead := !traits.Write
		call := !traits.Read && !traits.DML
		if plainRead || call {
			b.firstReader = tx
		}
		return nil
	}
	if tx == b.firstReader || tx.implicit || b.scope.Isolation() == "REPEATABLE READ" {
		return nil
	}

	if level, err := b.Isolation(); err != nil || level != "REPEATABLE READ" {
		return err
	}
	advice := "with Route.Isolation in a service or WithIsolation in a caller"
	if b.HasEarlierCalls {
		advice = "for the whole service, with ServiceConfig.Default.Isolation"
	}
	return b.scope.Failures.Fail(wire.RollbackOnly("at REPEATABLE READ, this local transaction would use the snapshot of an earlier read, and miss what was committed since; "+
		"declare the isolation level READ COMMITTED, or REPEATABLE READ to share that snapshot, "+advice, nil))
}

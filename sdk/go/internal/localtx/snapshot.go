package localtx

// At REPEATABLE READ, the default in MariaDB and MySQL, the first nonlocking read establishes the snapshot for the
// whole branch, whereas the application expects each local transaction to get a fresh one.
//
// For example, a handler reads a user's profile. It then begins a transaction, locks an account, and sums the account's
// entries. Inside a branch, the sum would use the snapshot from the profile query, and miss entries that the previous
// lock holder committed. The library cannot tell whether the code relies on a fresh snapshot, so the application must
// declare a level: READ COMMITTED for fresh data, or REPEATABLE READ to accept the shared snapshot.

import "github.com/concordat-tx/concordat/sdk/go/internal/wire"

// checkSnapshot fails the run if a transaction would reuse an earlier snapshot without having opted in.
func (s *Statement) checkSnapshot() error {
	b := s.branch
	tx := s.tx
	traits := s.traits
	if !b.Dialect.SharesSnapshot || !traits.Read && !traits.Write {
		return nil
	}

	// There is no snapshot yet. A nonlocking read establishes one, and so may a statement such as CALL, whose procedure
	// could read. DML and locking reads do not count.
	if b.firstReader == nil {
		plainRead := !traits.Write
		call := !traits.Read && !traits.DML
		if plainRead || call {
			b.firstReader = tx
		}
		return nil
	}

	// The snapshot may be used by the transaction that established it, by single statements outside a transaction, and
	// by any transaction if the application has declared REPEATABLE READ.
	if tx == b.firstReader || tx.implicit || b.scope.Isolation() == "REPEATABLE READ" {
		return nil
	}

	// The problem exists only if the branch is actually running at REPEATABLE READ.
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

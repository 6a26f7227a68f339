package request

// At REPEATABLE READ, the default of MariaDB and MySQL, the first plain read fixes the snapshot of the whole branch.
// But a local transaction that locks a row and then reads relies on a snapshot from after that lock.

import "slices"

// checkSnapshot gives the statement's transaction a new snapshot if it needs one, or refuses a read that would be stale.
func (s *Statement) checkSnapshot() error {
	b, tx := s.Branch, s.tx
	p, ok := b.protocol.(*mysqlProtocol)
	if !ok || !s.traits.Read && !s.traits.Write {
		return nil
	}

	needsOwn := !tx.implicit && (s.traits.Write || tx.isolation == "READ COMMITTED")
	if first := !tx.read && !tx.wrote; first && needsOwn && p.hasSnapshot {
		renewed, err := p.renewSnapshot(tx)
		if err != nil {
			return b.loseAfter(err)
		}
		tx.oldSnapshot = !renewed
	}

	if s.traits.Write {
		tx.lockingRead = tx.lockingRead || s.traits.Read
		return nil
	}
	p.hasSnapshot = true
	if !tx.oldSnapshot || !tx.lockingRead {
		return nil
	}

	if err := b.learnIsolation(); err != nil || b.isolation != "REPEATABLE READ" {
		return err
	}
	return b.r.Fail(RollbackOnly("a read after a locking read would use the snapshot of an earlier local transaction, and miss what was committed "+
		"before the lock; use the isolation level READ COMMITTED, with Route.Isolation in a service or WithIsolation in a caller", nil))
}

// renewSnapshot starts the branch again for tx, unless that would lose something.
func (p *mysqlProtocol) renewSnapshot(tx *Tx) (renewed bool, err error) {
	b, ctx := p.b, p.b.r.ctx

	// The caller may be about to write what it has computed from an earlier call's reads.
	if b.hasEarlierCalls() {
		return false, nil
	}
	if b.isHeld() {
		if err := b.learnIsolation(); err != nil {
			return false, err
		}
	}

	// The other levels have no lasting snapshot, and SERIALIZABLE must keep the locks of its reads.
	if b.mayHaveWritten || b.isolation != "" && b.isolation != "REPEATABLE READ" {
		return false, nil
	}
	reliesOnBranch := func(other *Tx) bool { return other.read || other.wrote || other.isolation != tx.isolation }
	if slices.ContainsFunc(b.open, reliesOnBranch) {
		return false, nil
	}
	if wrote, err := p.hasWritten(ctx, nil); err != nil || wrote {
		return false, err
	}

	// Under snapshot isolation, it is the snapshot that keeps a later call from overwriting a concurrent update.
	if b.isHeld() && p.mariaDB {
		if value, err := first(b.conn.Query(ctx, "SHOW VARIABLES LIKE 'innodb_snapshot_isolation'")); err != nil || value == "ON" {
			return false, err
		}
	}

	// A transaction sets its savepoints again when it becomes current.
	for _, open := range b.open {
		open.counters = nil
	}
	b.current, p.hasSnapshot = nil, false
	b.chooseIsolation(tx.isolation)
	if err := b.exec(ctx, "XA END "+p.xid, "XA ROLLBACK "+p.xid); err != nil {
		return false, err
	}
	return true, p.start(ctx)
}

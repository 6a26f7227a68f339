package localtx

// At REPEATABLE READ, the default in MariaDB and MySQL, the application expects a fresh snapshot for each local
// transaction and each autocommit statement. A branch has only one, and its level cannot change. Unless the application
// has declared a level, the first statement therefore decides:
//
//   - In autocommit mode, it begins the branch at READ COMMITTED, where every statement gets a fresh snapshot. Work that
//     needs the snapshot or the gap locks of REPEATABLE READ is then refused.
//   - In a local transaction, it leaves the level as it is. Only that transaction may then read from the snapshot.

import (
	"cmp"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// snapshot tracks who may have taken a branch's snapshot, across all its calls.
type snapshot struct {
	first  *Tx  // the first transaction that accessed rows
	shared bool // another one has done so too
	reader *Tx  // the first transaction that read from the snapshot
}

// isInherited records an access by tx, and reports whether it could use a snapshot that another transaction took.
func (s *snapshot) isInherited(tx *Tx, access sqltext.Access) bool {
	s.first = cmp.Or(s.first, tx)
	s.shared = s.shared || tx != s.first

	reads := access == sqltext.SnapshotRead
	if reads && s.reader == nil {
		s.reader = tx
		return s.shared // even a write can take the snapshot, through a trigger
	}
	return s.reader != nil && s.reader != tx && (reads || !tx.implicit)
}

// needsRepeatableRead records an access by tx, and reports whether it could behave differently at READ COMMITTED.
func (tx *Tx) needsRepeatableRead(access sqltext.Access) bool {
	switch {
	case tx.isolation == "READ COMMITTED", tx.isolation == "READ UNCOMMITTED":
		return false
	case tx.implicit:
		return access == sqltext.JoinedWrite
	}

	reliesOnGaps := access == sqltext.JoinedWrite || access == sqltext.LockingRead || slices.Contains(tx.accesses, sqltext.Search)
	readsAgain := access == sqltext.SnapshotRead && slices.Contains(tx.accesses, access)
	if !slices.Contains(tx.accesses, access) {
		tx.accesses = append(tx.accesses, access)
	}
	return reliesOnGaps || readsAgain
}

// checkSnapshot fails the run if the statement could see other rows than it would outside a branch.
func (s *Statement) checkSnapshot() error {
	b := s.branch
	if !b.Dialect.SharesSnapshot {
		return nil
	}

	declared := b.scope.Isolation()
	for _, access := range s.traits.Accesses {
		switch {
		case b.RunsReadCommitted():
			if declared == "REPEATABLE READ" || declared == "" && s.tx.needsRepeatableRead(access) {
				return b.requireDeclaredLevel("this statement needs the locks or the snapshot of REPEATABLE READ, but an earlier autocommit statement began the branch at READ COMMITTED")
			}
		case b.snapshot.isInherited(s.tx, access) && declared != "REPEATABLE READ":
			level, err := b.Isolation()
			if err != nil {
				return err
			}
			if level == "REPEATABLE READ" {
				return b.requireDeclaredLevel("at REPEATABLE READ, this statement could use the snapshot of an earlier one, and miss what was committed since")
			}
		}
	}
	return nil
}

func (b *Branch) requireDeclaredLevel(problem string) error {
	where := "with Route.Isolation in a service or WithIsolation in a caller"
	if b.HasEarlierCalls {
		where = "for the whole service, with ServiceConfig.Default.Isolation"
	}
	return b.scope.Failures.Fail(wire.RollbackOnly("isolation-not-declared", problem+"; check the code as docs/guides/mysql.md describes, and then declare READ COMMITTED or REPEATABLE READ "+where, nil))
}

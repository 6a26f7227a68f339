package localtx

// At REPEATABLE READ, the default in MariaDB and MySQL, the application expects a fresh snapshot for each local
// transaction and each autocommit statement. A branch has only one, and its level cannot change. Unless the application
// has declared a level, the first statement therefore decides:
//
//   - In autocommit mode, it begins the branch at READ COMMITTED, where every statement gets a fresh snapshot. Work that
//     needs the snapshot or the gap locks of REPEATABLE READ is then refused.
//   - In a local transaction, it leaves the level as it is. Only that transaction may then read from the snapshot.
//
// A branch that has only sent plain reads starts again instead, and the next statement then decides.

import (
	"cmp"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// snapshot tracks who may have taken a branch's snapshot, across all its calls.
type snapshot struct {
	first  *Tx  // the first transaction that accessed rows
	shared bool // another one has done so too
	reader *Tx  // the first transaction that read from the snapshot

	accessed bool // a statement has accessed rows
	isKept   bool // a statement has done what a new start would lose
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

func (tx *Tx) asksForReadCommitted() bool {
	return tx.isolation == "READ COMMITTED" || tx.isolation == "READ UNCOMMITTED"
}

// needsRepeatableRead records an access by tx, and reports whether it could behave differently at READ COMMITTED.
func (tx *Tx) needsRepeatableRead(access sqltext.Access) bool {
	switch {
	case tx.asksForReadCommitted():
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

// beforeStart is the branch.FirstUse.BeforeStart of a statement.
func (s *Statement) beforeStart(scope *Scope, b *branch.Branch) (suitsReadCommitted bool, _ error) {
	isAutocommit := s.tx == nil || s.tx.implicit
	return isAutocommit && s.traits.SuitsReadCommitted(), s.awaitUnlocked(scope, b)
}

// renewSnapshot starts the branch again if the statement needs a new snapshot, another level or a wait, and if that
// loses nothing.
func (s *Statement) renewSnapshot() error {
	b := s.branch
	if !b.Dialect.SharesSnapshot || len(s.traits.Accesses) == 0 || !s.seemsFreeToStartAgain() {
		return nil
	}
	if gains, err := s.gainsFromNewStart(); !gains {
		return err
	}
	if b.snapshot.accessed {
		if onlyRead, err := b.HasOnlyRead(); !onlyRead {
			return err
		}
	}

	// The transaction sets its savepoints again when it becomes current.
	b.snapshot, b.current = snapshot{}, nil
	s.tx.Restart()
	first := branch.FirstUse{Isolation: s.tx.isolation, BeforeStart: func(started *branch.Branch) (bool, error) { return s.beforeStart(b.scope, started) }}

	// An open transaction has been promised the present level.
	if s.tx.accessed || slices.ContainsFunc(b.open, func(tx *Tx) bool { return tx != s.tx }) {
		return b.StartAgain(first)
	}
	return b.StartAfresh(b.scope.Isolation(), first)
}

// mayStartAgainLater reports whether the branch could start again after a further plain read.
func (b *Branch) mayStartAgainLater() bool {
	declared := b.scope.Isolation()
	return !b.snapshot.isKept && !b.IsHeld() && !b.scope.Serializable && declared != "REPEATABLE READ" && declared != "SERIALIZABLE"
}

// seemsFreeToStartAgain checks the conditions that need no query.
func (s *Statement) seemsFreeToStartAgain() bool {
	b := s.branch
	switch {
	case slices.ContainsFunc(b.open, func(tx *Tx) bool { return tx != s.tx && tx.sentStatement }):
		return false
	case b.snapshot.accessed:
		return b.mayStartAgainLater()
	}
	return !b.snapshot.isKept && !b.HasEarlierCalls && b.Depth <= 1
}

// gainsFromNewStart reports whether the statement needs a new start, and whether the branch's level allows one.
func (s *Statement) gainsFromNewStart() (bool, error) {
	b, tx := s.branch, s.tx
	if !b.snapshot.accessed {
		return s.wait.isDue, nil
	}

	needsOwn := false // a snapshot, or gap locks
	switch {
	case tx.accessed, b.scope.Isolation() != "":
	case !tx.implicit:
		needsOwn = !b.RunsReadCommitted() || !tx.asksForReadCommitted()
	case b.RunsReadCommitted():
		needsOwn = slices.Contains(s.traits.Accesses, sqltext.JoinedWrite)
	default:
		needsOwn = slices.Contains(s.traits.Accesses, sqltext.SnapshotRead)
	}
	if !needsOwn && !s.wait.isDue {
		return false, nil
	}

	switch level, err := b.Isolation(); {
	case err != nil, level == "SERIALIZABLE":
		return false, err
	case level == "REPEATABLE READ":
		return !tx.accessed, nil
	}
	return s.wait.isDue, nil
}

// noteAccesses records what a new start would lose once the statement has run.
func (s *Statement) noteAccesses() error {
	b, traits := s.branch, s.traits
	s.tx.sentStatement = true
	if !b.Dialect.SharesSnapshot {
		return nil
	}

	// A new transaction would get the session's new defaults.
	changesDefaults := traits.Isolation != "" || mayChangeReadOnlyDefault(traits)
	accesses := len(traits.Accesses) > 0
	s.tx.accessed = s.tx.accessed || accesses
	b.snapshot.accessed = b.snapshot.accessed || accesses
	b.snapshot.isKept = b.snapshot.isKept || changesDefaults || traits.Write || accesses && !traits.IsSinglePlainRead()

	mayNeedStart := b.scope.Isolation() == "" || b.scope.readsWait() && !b.scope.SafeMethod
	if accesses && mayNeedStart && b.mayStartAgainLater() && traits.MayUseTemporaryTable() {
		return b.BeforeTemporaryTable()
	}
	return nil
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

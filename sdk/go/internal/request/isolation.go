package request

import (
	"fmt"
	"slices"
	"strings"
)

// levels are the isolation levels, from the weakest.
var levels = []string{"READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"}

// CheckIsolation returns an error unless level is empty or the SQL name of an isolation level.
func CheckIsolation(level string) error {
	if level != "" && !slices.Contains(levels, level) {
		return fmt.Errorf("concordat: unsupported isolation level %s", level)
	}
	return nil
}

func strictest(a, b string) string {
	if slices.Index(levels, a) > slices.Index(levels, b) {
		return a
	}
	return b
}

// chooseIsolation sets the level of a branch that starts. asked is that of its first local transaction, or empty.
func (b *Branch) chooseIsolation(asked string) {
	r := b.r
	r.mu.Lock()
	defer r.mu.Unlock()

	b.isolation = strictest(asked, r.isolation)
	b.maybeLowered = r.isolation == "" && asked != "" && asked != "SERIALIZABLE"
}

func (b *Branch) learnIsolation() (err error) {
	if b.isolation == "" {
		b.isolation, err = b.defaultIsolation()
	}
	return err
}

// declaredIsolation returns the level of the route or the transaction function, or "".
func (r *Request) declaredIsolation() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.isolation
}

// Only MariaDB has this variable. In MySQL, SHOW VARIABLES would change the write counters.
const showSnapshotIsolation = "/*M! SHOW VARIABLES LIKE 'innodb_snapshot_isolation' */ /*!80000 SELECT 'OFF' */"

// preventsLostUpdates reports whether the branch's level promises that.
func (b *Branch) preventsLostUpdates() (bool, error) {
	if err := b.learnIsolation(); err != nil {
		return false, err
	}

	switch {
	case b.isolation == "READ UNCOMMITTED", b.isolation == "READ COMMITTED":
		return false, nil
	case b.isolation == "REPEATABLE READ" && !b.postgres:
		value, err := first(b.conn.Query(b.r.ctx, showSnapshotIsolation))
		return value == "ON", b.loseAfter(err)
	}
	return true, nil
}

// RaiseIsolation makes level, unless it is empty, the minimum for all branches of the request.
func (r *Request) RaiseIsolation(level string) error {
	if level == "" {
		return nil
	}

	return r.inTurn(r.ctx, func() error {
		for _, b := range r.branches {
			b.completeStatement()
			if err := b.requireIsolation(level); err != nil {
				return err
			}
		}
		return r.change(func() error { r.isolation = strictest(r.isolation, level); return nil })
	})
}

// requireIsolation fails the run if the branch has a weaker level: no database changes that of a running transaction.
func (b *Branch) requireIsolation(level string) error {
	if level == "" {
		return nil
	}

	if err := b.learnIsolation(); b.isolation == "" {
		return err
	}
	if strictest(level, b.isolation) != b.isolation {
		advice := "set the level from the start, with Route.Isolation in a service or WithIsolation in a caller"
		if b.hasEarlierCalls() {
			advice = "the first call decides, so set the level for the whole service, with ServiceConfig.Default.Isolation"
		}
		return b.fail(RollbackOnly(fmt.Sprintf("the request runs at isolation level %s already, and cannot change to %s; %s", b.isolation, level, advice), nil))
	}
	return nil
}

// requireDefaultIsolation is for a transaction that names no level, and so expects that of the session.
func (b *Branch) requireDefaultIsolation() error {
	if !b.maybeLowered {
		return nil
	}
	b.maybeLowered = false

	level, err := b.defaultIsolation()
	if err != nil {
		return err
	}
	return b.requireIsolation(level)
}

// defaultIsolation asks for the session's level. In test mode it is empty if the database, or the mock, does not tell.
func (b *Branch) defaultIsolation() (string, error) {
	var show string
	switch {
	case !b.postgres: // SHOW VARIABLES would change MySQL's write counters
		show = "SELECT /*M! @@tx_isolation */ /*!80000 @@transaction_isolation */"
	case b.isolation == "": // as it was at the begin, whatever the application has set since
		show = "SHOW transaction_isolation"
	default:
		show = "SHOW default_transaction_isolation"
	}

	value, err := first(b.conn.Query(b.r.ctx, show))
	if b.r.config.Test {
		err = nil
	}
	return strings.ToUpper(strings.ReplaceAll(value, "-", " ")), b.loseAfter(err)
}

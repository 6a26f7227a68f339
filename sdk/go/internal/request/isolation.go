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

	if b.isolation == "" {
		show := "SHOW transaction_isolation"
		if !b.postgres {
			show = "SHOW SESSION VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation')"
		}
		value, err := first(b.conn.Query(b.r.ctx, show))
		if err != nil && b.r.config.Test { // another database, or a mock
			return nil
		}
		if err != nil {
			return b.loseAfter(err)
		}
		b.isolation = strings.ToUpper(strings.ReplaceAll(value, "-", " "))
	}

	if strictest(level, b.isolation) != b.isolation {
		return b.r.Fail(RollbackOnly(fmt.Sprintf("the request runs at isolation level %s already, and cannot change to %s; "+
			"set the level from the start, with Route.Isolation in a service or WithIsolation in a caller", b.isolation, level), nil))
	}
	return nil
}

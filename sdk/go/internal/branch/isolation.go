package branch

import (
	"database/sql"
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// All local transactions of a request run inside one database transaction, whose isolation level is fixed when the
// branch begins. Code that later expects a stricter level cannot get it. This file detects that case and fails the run,
// rather than let the code continue with weaker guarantees than it asked for.

// levels lists the isolation levels from weakest to strictest.
var levels = []string{"READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"}

// isolation is what a branch knows about its level.
type isolation struct {
	level             string // empty if it is the session's default and has not been queried
	maybeLowered      bool   // a local transaction chose it, so it may be weaker than the default
	sessionLevel      string // the session's default, once it is known
	snapshotIsolation string // the result of Dialect.selectSnapshotIsolation, from begin_branch until the transaction starts
	runsReadCommitted bool   // see RunsReadCommitted
}

// RunsReadCommitted reports whether the session's level is REPEATABLE READ, which Isolation also reports, but the branch
// runs at READ COMMITTED to give autocommit statements a snapshot each.
func (b *Branch) RunsReadCommitted() bool { return b.isolation.runsReadCommitted }

// CheckIsolation returns an error unless level is empty or the SQL name of an isolation level.
func CheckIsolation(level string) error {
	if level != "" && !slices.Contains(levels, level) {
		return fmt.Errorf("concordat: unsupported isolation level %s", level)
	}
	return nil
}

// Strictest returns the stricter of two levels. The empty string counts as the weakest.
func Strictest(a, b string) string {
	if slices.Index(levels, a) > slices.Index(levels, b) {
		return a
	}
	return b
}

// LevelName returns the SQL name of an isolation level, or "" for the default.
func LevelName(level sql.IsolationLevel) string {
	switch level {
	case sql.LevelDefault:
		return ""
	case sql.LevelSnapshot:
		level = sql.LevelRepeatableRead
	}
	return strings.ToUpper(level.String())
}

// chooseIsolation sets a new branch's level. declared is the level configured for the route or transaction function,
// and asked is the level passed to the first BeginTx. If both are empty, the session's default applies.
func (b *Branch) chooseIsolation(declared, asked string) {
	b.isolation.level = Strictest(asked, declared)

	// Without a declared level, the first BeginTx may have chosen a weaker level than the session's default. Record
	// this, because a later local transaction may expect the default; see RequireDefaultIsolation.
	b.isolation.maybeLowered = declared == "" && asked != "" && asked != "SERIALIZABLE"
}

// chooseLevel returns the level to set for a transaction in MariaDB or MySQL, or "" to leave it at the session's.
//
// Autocommit statements expect a snapshot each, which one transaction provides only at READ COMMITTED. A level that
// prevents lost updates is kept, because the application may rely on that.
func (b *Branch) chooseLevel(mariaDB bool) (_ string, err error) {
	b.isolation.runsReadCommitted = false
	suits := false
	if b.first.BeforeStart != nil {
		if suits, err = b.first.BeforeStart(b); err != nil {
			return "", err
		}
	}
	if b.isolation.level != "" || !suits {
		return b.isolation.level, nil
	}

	if level, err := b.Isolation(); err != nil || level != "REPEATABLE READ" {
		return "", err
	}
	if mariaDB {
		if prevents, err := b.PreventsLostUpdates(); err != nil || prevents {
			return "", err
		}
	}
	b.isolation.runsReadCommitted = true
	return "READ COMMITTED", nil
}

// KnownIsolation is like Isolation, but returns "" rather than query the database.
func (b *Branch) KnownIsolation() string { return b.isolation.level }

// InheritIsolation is called when a held branch passes to the next request. It fails the run if that request declares a
// stricter level than the branch is running at. declared may be empty.
func (b *Branch) InheritIsolation(declared string) error {
	b.isolation.maybeLowered = declared == "" && b.isolation.level != "" && b.isolation.level != "SERIALIZABLE"
	return b.RequireIsolation(declared)
}

// Isolation returns the branch's level, querying the database if necessary. If the query fails, the branch is marked as
// lost (unusable).
func (b *Branch) Isolation() (_ string, err error) {
	if b.isolation.level == "" {
		if b.isolation.sessionLevel == "" {
			b.isolation.sessionLevel, err = b.askIsolation(b.Dialect.selectIsolation)
		}
		b.isolation.level = b.isolation.sessionLevel
	}
	return b.isolation.level, err
}

// PreventsLostUpdates reports whether the branch's isolation level protects against lost updates.
func (b *Branch) PreventsLostUpdates() (bool, error) {
	if _, err := b.Isolation(); err != nil {
		return false, err
	}

	switch {
	case b.isolation.level == "READ UNCOMMITTED", b.isolation.level == "READ COMMITTED":
		return false, nil
	case b.isolation.level == "REPEATABLE READ" && b.isolation.snapshotIsolation != "":
		return b.isolation.snapshotIsolation == "ON", nil
	case b.isolation.level == "REPEATABLE READ" && b.Dialect.selectSnapshotIsolation != "":
		// At this level, MySQL allows lost updates, and MariaDB prevents them only with innodb_snapshot_isolation.
		value, err := b.Ask(b.Dialect.selectSnapshotIsolation)
		return value == "ON", b.LoseAfter(err)
	}
	return true, nil
}

// RequireIsolation fails the run if the branch runs below the given level, because a transaction's isolation level
// cannot be raised once it has begun.
func (b *Branch) RequireIsolation(level string) error {
	if level == "" {
		return nil
	}

	if _, err := b.Isolation(); b.isolation.level == "" { // the query failed, or a mock database returned no level
		return err
	}
	if Strictest(level, b.isolation.level) != b.isolation.level {
		advice := "set the level from the start, with Route.Isolation in a service or WithIsolation in a caller"
		if b.HasEarlierCalls {
			advice = "the first call determines the level, so set it for the whole service, with ServiceConfig.Default.Isolation"
		}
		return b.Fail(wire.RollbackOnly("isolation-too-late", fmt.Sprintf("the isolation level was set too late: the request already runs at %s, and cannot change to %s; %s", b.isolation.level, level, advice), nil))
	}
	return nil
}

// RequireDefaultIsolation fails the run if the branch runs below the session's default level. A local transaction
// expects that default unless it specifies a level.
//
// For example, suppose that the default is REPEATABLE READ, and the request's first transaction asks for READ
// COMMITTED, which fixes the branch's level. A second transaction without options would silently get READ COMMITTED
// too.
func (b *Branch) RequireDefaultIsolation() error {
	if !b.isolation.maybeLowered {
		return nil
	}
	b.isolation.maybeLowered = false

	level, err := b.askIsolation(b.Dialect.selectDefaultIsolation)
	if err != nil {
		return err
	}
	return b.RequireIsolation(level)
}

// askIsolation runs a query that returns a level. In test mode, it returns "" if the database or mock cannot answer.
func (b *Branch) askIsolation(query string) (string, error) {
	value, err := b.Ask(query)
	if b.Dialect.mayBeMock {
		err = nil
	}
	return parseLevel(value), b.LoseAfter(err)
}

// parseLevel converts a level as a database shows it.
func parseLevel(value string) string { return strings.ToUpper(strings.ReplaceAll(value, "-", " ")) }

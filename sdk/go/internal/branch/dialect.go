package branch

import (
	"context"
	"fmt"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Syntax names the lexical rules and the commands of a database, for the scanner of SQL texts.
type Syntax int

// The syntaxes. MariaDB has that of MySQL.
const (
	PostgresSyntax Syntax = iota
	MySQLSyntax
)

// A Dialect says what a database can do, and has the SQL for it. An empty text or a nil field means that it cannot.
type Dialect struct {
	Syntax Syntax

	NestsSavepoints        bool // a savepoint hides an earlier one of its name until it is released, instead of replacing it
	ErrorAborts            bool // after a failed statement only a rollback works; otherwise that statement is undone alone
	RollbackReleasesLocks  bool // the row locks since a savepoint
	RollbackUndoesSettings bool // each change of the session is a setting with a name, and belongs to the transaction
	SharesSnapshot         bool // at REPEATABLE READ, its default, the first read that takes no lock fixes the branch's snapshot
	CountsWrites           bool // Branch.HasWritten needs no savepoint to answer for a local transaction

	// CachedSubtransactions is how many savepoints with writes a transaction can have before it slows others down, or 0.
	CachedSubtransactions int

	SelectHasEverWritten  string // returns "false" unless the branch has written, even in a savepoint that was rolled back
	SetReadOnly           string // makes the present savepoint read-only
	ApplyReadOnlyDefault  string // does that if it is the session's default
	SelectReadOnlyDefault string // returns "1" if it is; for a database without read-only savepoints

	Settings          SettingRoutines
	Locks             LockRoutines
	SessionLockAdvice string // explains the refusal of a session lock that cannot be kept until the global commit

	batchesStatements       bool   // one round trip takes several
	mayBeMock               bool   // the database may fail the library's questions
	selectIsolation         string // of a transaction that has named none
	selectDefaultIsolation  string // of the session
	selectSnapshotIsolation string // returns "ON" if REPEATABLE READ prevents lost updates; empty if it always does
	selectParticipant       string // empty if the begin tells it, or if there is none
}

// SettingRoutines has the SQL that keeps the settings of local transactions and of calls apart. The names must be safe in
// a literal.
type SettingRoutines interface {
	// Save precedes a statement that changes these settings for the transaction and for the session.
	Save(local, session []string) string
	// Keep follows a statement that has changed these settings for the session.
	Keep(session []string) string
	// Restore ends the settings of a local transaction. It fails if a function has changed one without a declared scope.
	Restore() string
	// EndSharedReads replaces Restore after several reads in one savepoint. It fails if they have changed any setting.
	EndSharedReads() string
	// Suspend is like Restore, and returns the transaction's values in hexadecimal.
	Suspend() string
	// Resume takes those values.
	Resume(values string) string
	// EndCall restores the settings with which a held branch began.
	EndCall() string
}

// LockRoutines has the SQL that makes the application's session locks last until the global commit.
type LockRoutines interface {
	// Keep is a query that takes the session's locks once more, and returns them. Its argument is its last result.
	Keep() string
	// Transfer leaves the locks of that result to the transaction.
	Transfer(kept string) string
}

// A protocol is the SQL that begins and ends one branch: in PostgreSQL, in MariaDB and MySQL, or in test mode.
type protocol interface {
	// begin also runs the statements of then.
	begin(ctx context.Context, then []string) error
	// needsPrepare reports whether the branch has written, or is prepared even if it only read. It then has a receipt.
	needsPrepare(ctx context.Context) (bool, error)
	// prepare first runs the statements of closing, and so do the next two.
	prepare(ctx context.Context, closing []string) error
	// commitOnePhase commits a branch that needs a prepare, without one. It returns no error that follows the commit.
	commitOnePhase(ctx context.Context, closing []string) error
	// endRead ends a branch that needs no prepare.
	endRead(ctx context.Context, closing []string) error
	// rollback ends a running branch, also one whose begin or prepare has failed.
	rollback(ctx context.Context) error
	// settle ends a prepared branch.
	settle(ctx context.Context, commit bool) error
	// outcome returns "prepared", "committed", "absent", "expired" or "unknown".
	outcome(ctx context.Context, conn Conn) (string, error)
	// protectedReads returns the participants in which reads at this level, a SQL expression, were protected.
	protectedReads(ctx context.Context, level string) (string, error)

	// The methods of Branch with these names document them.
	restoreVariables() []string
	beforeRead(ctx context.Context, tx *Writes) error
	hasWritten(ctx context.Context, tx *Writes) (bool, error)
}

// chooseDialect finds out which database the connection leads to.
func (b *Branch) chooseDialect(ctx context.Context, test bool) error {
	if test {
		version, _ := first(b.Conn.Query(ctx, selectVersion)) // SQLite and mocks answer with an error
		b.Dialect, b.protocol = testDialect(isPostgres(version)), &testProtocol{b: b}
		return nil
	}

	switch version, err := b.Pool.serverVersion(ctx, b.Conn); {
	case err != nil:
		return err
	case isPostgres(version):
		b.Dialect, b.protocol = &postgresDialect, postgresProtocol{b}
	default:
		b.Dialect, b.protocol = &mysqlDialect, &mysqlProtocol{b: b, mariaDB: strings.Contains(version, "MariaDB")}
	}
	return nil
}

// selectVersion returns the version of MariaDB or MySQL, which alone execute the comment, and otherwise "PostgreSQL".
// There it calls no function, because another role may have put its own version() on the search path. current_user makes
// it fail in SQLite.
const selectVersion = "SELECT COALESCE(/*! VERSION(), */ 'PostgreSQL', current_user) LIMIT 1"

// serverVersion asks the database once, and then also checks the driver.
func (p *Pool) serverVersion(ctx context.Context, conn Conn) (string, error) {
	if version := p.version.Load(); version != nil {
		return *version, nil
	}

	version, err := first(conn.Query(ctx, selectVersion))
	if err != nil {
		return "", fmt.Errorf("asking for the version of PostgreSQL, MariaDB or MySQL: %w", err)
	}
	if !p.KnownDriver {
		if err := probeDriver(ctx, conn, isPostgres(version)); err != nil {
			return "", err
		}
	}

	p.version.Store(&version)
	return version, nil
}

func isPostgres(version string) bool { return strings.HasPrefix(version, "PostgreSQL") }

// probeDriver provokes an error. With a driver that hides its SQLSTATE, a conflict or a second call would pass as the
// application's own error.
func probeDriver(ctx context.Context, conn Conn, postgres bool) error {
	const message = "concordat: this harmless error tests the driver"
	probe := "SIGNAL SQLSTATE '" + stateProbe + "' SET MESSAGE_TEXT = '" + message + "'"
	if postgres {
		probe = "DO $$ BEGIN RAISE '" + message + "' USING ERRCODE = '" + stateProbe + "'; END $$"
	}

	switch err := conn.Exec(ctx, probe); {
	case hasState(err, stateProbe):
		return nil
	case IsBadConn(err), err != nil && ctx.Err() != nil:
		return err
	default:
		return wire.RollbackOnly("the library cannot read the SQLSTATE in this driver's errors; use pgx, lib/pq, bun's pgdriver, or go-sql-driver/mysql 1.7 or later", err)
	}
}

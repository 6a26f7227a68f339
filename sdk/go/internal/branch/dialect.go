package branch

import (
	"context"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// PostgreSQL differs from MariaDB and MySQL in how savepoints, errors and prepared transactions work. This file defines
// the two abstractions that hide those differences. A Dialect tells other packages how the database behaves, so that
// they can emulate the application's transactions with savepoints. A protocol sends the statements that begin, prepare
// and end a branch. Both are chosen according to the server's version when the branch begins.

// Syntax selects the lexical rules and commands that the SQL scanner uses.
type Syntax int

// The supported syntaxes. MariaDB uses MySQLSyntax.
const (
	PostgresSyntax Syntax = iota
	MySQLSyntax
)

// A Dialect describes a database's behavior and provides its SQL. An empty or nil field marks an unsupported feature.
type Dialect struct {
	Syntax Syntax

	// NestsSavepoints reports whether reusing a savepoint's name shadows the earlier savepoint instead of replacing it.
	NestsSavepoints bool
	// ErrorAborts reports whether an error aborts the whole transaction, rather than just the failed statement.
	ErrorAborts bool
	// RollbackReleasesLocks reports whether rolling back to a savepoint releases the row locks taken since then.
	RollbackReleasesLocks bool
	// RollbackUndoesSettings reports whether a rollback reverts changes to the session. This is true in PostgreSQL,
	// where each such change modifies a named setting, such as search_path.
	RollbackUndoesSettings bool
	// SharesSnapshot reports whether, at the default level of REPEATABLE READ, the first nonlocking read establishes
	// the snapshot for the whole branch.
	SharesSnapshot bool
	// CountsWrites reports whether Branch.HasWritten detects writes by comparing the session's status counters, rather
	// than by inspecting the current savepoint.
	CountsWrites bool

	// CachedSubtransactions is the number of subtransactions (savepoints that contain writes) that the server caches
	// per transaction. Exceeding this number slows down other sessions. Zero means no limit.
	CachedSubtransactions int

	// BeginSharedReads precedes a savepoint that reads will share. After its rollback, SelectSharedWrites returns
	// "false" if none of them wrote, given their text in hexadecimal. Both are formats for the branch's Depth, and
	// empty if reads cannot share.
	BeginSharedReads, SelectSharedWrites string

	SetReadOnly           string // makes the current savepoint read-only
	ApplyReadOnlyDefault  string // like SetReadOnly, but only if the session is read-only by default
	ForbidWrites          string // like SetReadOnly, for a query that the application has not declared read-only
	CheckNoWrites         string // follows that query, if it has succeeded
	SelectReadOnlyDefault string // returns "1" if the session is read-only by default; used if SetReadOnly is empty

	Settings          SettingRoutines
	Locks             LockRoutines
	SessionLockAdvice string // the error text for a session lock that cannot last until the global commit

	timesShortWaits         bool   // the server has lock timeouts of a few milliseconds; see locktimeout.go
	batchesStatements       bool   // several statements can share one round trip
	mayBeMock               bool   // the database may be a test mock that rejects the library's own queries
	selectIsolation         string // returns the current transaction's level
	selectDefaultIsolation  string // returns the session's default level
	selectSnapshotIsolation string // returns "ON" if REPEATABLE READ prevents lost updates; empty if it always does
	// selectParticipant returns the database's participant name. Only PostgreSQL needs this query: MariaDB and MySQL
	// report the name when the branch begins, and test mode has no participants.
	selectParticipant string
}

// SettingRoutines generates the SQL that stops settings, such as a role chosen with SET LOCAL, from leaking into the
// next local transaction or call on the same connection. Setting names must be safe to embed in an SQL literal.
type SettingRoutines interface {
	// Save records the current values of the given transaction-level and session-level settings. It is used before a
	// statement changes them.
	Save(local, session []string) string
	// EndEarlierTransactions runs the deferred triggers of the committed local transactions, if a change of these
	// settings could affect them. It is used between local transactions.
	EndEarlierTransactions(names []string) string
	// CheckEarlierTransactions fails if it is too late for that. It is used before Save.
	CheckEarlierTransactions(names []string) string
	// Keep records that a statement changed these settings at session level, so that Restore does not revert them.
	Keep(session []string) string
	// Restore reverts a local transaction's settings, after the triggers that need them. If one of the application's
	// stored functions changed a setting, the library cannot tell whether the change was meant for the transaction or
	// for the whole session. That scope must be declared in advance; otherwise the returned SQL fails.
	Restore() string
	// EndSharedReads is used instead of Restore after consecutive autocommit queries have shared one savepoint. It
	// fails if any of them changed a setting, because the change could have leaked into the queries that followed.
	EndSharedReads() string
	// Suspend is used when an open local transaction must let another one use the connection. It reverts the
	// transaction's settings, and returns the values that the transaction had set, encoded in hexadecimal.
	Suspend() string
	// Resume reapplies the values returned by Suspend.
	Resume(values string) string
	// EndCall restores the settings with which a held branch began.
	EndCall() string
}

// LockRoutines generates the SQL that makes the application's session locks last until the global commit.
type LockRoutines interface {
	// Keep returns a query that acquires each of the session's locks again, so that the locks remain held after the
	// application releases them. The query returns a list of these locks. Pass that list as the parameter the next time
	// you run the query. It leaves the exempt locks alone.
	Keep(exempt string) string
	// Transfer converts the locks returned by the Keep query from session-level to transaction-level locks.
	Transfer(kept, exempt string) string
}

// A protocol begins and ends a branch. There are three implementations: one for PostgreSQL, one for MariaDB and MySQL,
// and one for test mode.
//
// Some methods take a parameter named closing, which lists cleanup statements, such as RELEASE SAVEPOINT, to execute
// before the transaction ends.
type protocol interface {
	// begin starts the transaction, and then executes the given statements.
	begin(ctx context.Context, then []string) error
	// needsPrepare reports whether the branch must be prepared. If so, it also sets the branch's receipt.
	needsPrepare(ctx context.Context, step step) (bool, error)
	// prepare writes the marker and prepares the transaction.
	prepare(ctx context.Context, closing []string) error
	// commitOnePhase commits instead of preparing. Cleanup errors after a successful commit are not returned.
	commitOnePhase(ctx context.Context, closing []string) error
	// endRead ends a branch that only read and need not be prepared.
	endRead(ctx context.Context, closing []string) error
	// rollback ends a running branch, even if its begin or prepare failed.
	rollback(ctx context.Context) error
	// limitLockWaits returns the SQL that lowers the session's lock timeout as begin does, if that does.
	limitLockWaits() []string
	// maySettle reports whether the library may call settle. Otherwise only the agent settles prepared branches.
	maySettle() bool
	// settle commits or rolls back a prepared branch.
	settle(ctx context.Context, commit bool) error
	// outcome looks up what became of a prepared branch. It returns "prepared", "committed", "absent" (rolled back),
	// "expired" (too late to tell, since the marker may have been deleted) or "unknown" (ask again).
	outcome(ctx context.Context, conn Conn) (string, error)
	// protectedReads checks whether an isolation level prevents lost updates in this database. If it does, the result
	// is the database's participant names, joined by "+". Otherwise the result is "". The level argument is an SQL
	// literal, or NULL for the session's default.
	//
	// The database can prevent a lost update only if the read and the write are in the same branch. The library
	// therefore uses the result to stop the run from writing to this database in another branch; see reads.go.
	protectedReads(ctx context.Context, level string) (string, error)

	// restoreVariables resets user variables between calls. beforeRead and hasWritten detect writes that are not
	// evident from the SQL text. See the Branch methods with the same names.
	restoreVariables() []string
	beforeRead(ctx context.Context, tx *Writes) error
	hasWritten(ctx context.Context, tx *Writes) (bool, error)
}

// chooseDialect detects the connection's database, and selects the dialect and protocol.
func (b *Branch) chooseDialect(ctx context.Context, test bool) error {
	if test {
		version, _ := first(b.Conn.Query(ctx, selectVersion)) // SQLite and mocks answer with an error
		b.Dialect = testDialect(isPostgres(version))
		b.protocol = &testProtocol{b: b, mariaDB: isMariaDB(version)}

		// A survey must show which requests the rules for snapshots would refuse.
		b.Dialect.SharesSnapshot = b.scope.Failures.Survey != nil && version != "" && isDigit(version[0])
		return nil
	}

	switch version, err := b.Pool.serverVersion(ctx, b.Conn); {
	case err != nil:
		return err
	case isPostgres(version):
		b.Dialect = &postgresDialect
		b.protocol = postgresProtocol{b}
	default:
		b.Dialect = &mysqlDialect
		b.protocol = &mysqlProtocol{b: b, mariaDB: isMariaDB(version)}
	}
	return nil
}

// selectVersion returns the server version in MariaDB and MySQL, which execute the contents of /*! */ comments. In
// PostgreSQL, it returns the constant "PostgreSQL". It avoids calling version() in PostgreSQL, where another role could
// have placed a malicious function of that name on the search path. The reference to current_user makes the query fail
// in SQLite, which would otherwise be mistaken for PostgreSQL.
const selectVersion = "SELECT COALESCE(/*! VERSION(), */ 'PostgreSQL', current_user) LIMIT 1"

// serverVersion returns the cached version. The first call queries the database and verifies that the driver exposes
// SQLSTATEs.
func (p *Pool) serverVersion(ctx context.Context, conn Conn) (string, error) {
	if version := p.version.Load(); version != nil {
		return *version, nil
	}

	version, err := first(conn.Query(ctx, selectVersion))
	if err != nil {
		return "", wire.Errorf("connection-lost", "querying the version of PostgreSQL, MariaDB or MySQL: %w", err)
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
func isMariaDB(version string) bool  { return strings.Contains(version, "MariaDB") }
func isDigit(c byte) bool            { return '0' <= c && c <= '9' }

// Syntax returns that of the pool's database, or PostgresSyntax until a branch has begun there.
func (p *Pool) Syntax() Syntax {
	if version := p.version.Load(); version != nil && !isPostgres(*version) {
		return MySQLSyntax
	}
	return PostgresSyntax
}

// probeDriver provokes an error to verify that the driver exposes SQLSTATEs. Without them, conflicts and the errors of
// Concordat's stored routines would be mistaken for application errors.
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
		return wire.RollbackOnly("cannot-wrap", "the library cannot read the SQLSTATE in this driver's errors; use pgx, lib/pq, bun's pgdriver, or go-sql-driver/mysql 1.7 or later", err)
	}
}

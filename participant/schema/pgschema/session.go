package pgschema

// A pooler in transaction mode lends one server session to many clients, so a setting or lock that we leave there
// reaches an application. Commands and agents therefore check for such a pooler first. That check can miss, so commands also
// keep their settings and locks inside transactions. See "Poolers" in docs/design/architecture.md.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant"
)

// safePath must be the search path of every statement that has an unqualified name. The owner of a database chooses the
// search path of all its sessions, and could use it to replace any function or operator with one that runs with our
// privileges. SET calls neither.
const safePath = "pg_catalog, pg_temp"

// LocalSafePath makes the search path safe until the end of the transaction, as a connection of Dial requires.
const LocalSafePath = "SET LOCAL search_path = " + safePath

// LocalNoTransactionTimeout returns the statement that exempts a transaction that must last from transaction_timeout.
// It takes no snapshot. It is empty for a server before PostgreSQL 17, which has no such setting.
func LocalNoTransactionTimeout(conn *pgx.Conn) string {
	var major int
	_, _ = fmt.Sscanf(conn.PgConn().ParameterStatus("server_version"), "%d", &major) // an unknown version counts as old
	if major < 17 {
		return ""
	}
	return "SET LOCAL transaction_timeout = 0"
}

// sqlLocalSettings follows every BEGIN of this package. Applications queue behind a statement that waits for a lock, so it
// must not wait long.
const sqlLocalSettings = LocalSafePath + `; SET LOCAL client_encoding = 'UTF8'; SET LOCAL standard_conforming_strings = on;
SET LOCAL lock_timeout = '5s'; SET LOCAL jit = off`

const (
	sqlBegin        = "BEGIN ISOLATION LEVEL READ COMMITTED"
	sqlBeginWriting = sqlBegin + ", READ WRITE" // a standby refuses this one
)

// connectTimeout applies unless a configuration has its own.
const connectTimeout = 10 * time.Second

// Dial opens a command's connection, and refuses a pooler in transaction mode. It does not change the session.
// If a retry may succeed, the error is participant.Transient.
func Dial(ctx context.Context, config *pgx.ConnConfig) (*pgx.Conn, error) {
	config = config.Copy()
	config.ConnectTimeout = cmp.Or(config.ConnectTimeout, connectTimeout)
	conn, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		return nil, WithAdvice(err, config)
	}

	if err := checkSession(ctx, conn, "SELECT"); err != nil {
		_ = conn.Close(ctx) // the socket is closed in any case
		return nil, err
	}
	return conn, nil
}

// ClaimSession must be the first use of an agent's connection. It refuses a pooler in transaction mode, and then makes the
// search path safe for the rest of the session.
func ClaimSession(ctx context.Context, conn *pgx.Conn) error {
	return checkSession(ctx, conn, "SELECT pg_catalog.set_config('search_path', '"+safePath+"', false)")
}

// checkSession runs a SELECT without clauses, but only if conn has a server session to itself.
func checkSession(ctx context.Context, conn *pgx.Conn, query string) error {
	config := &conn.Config().Config
	config.ConnectTimeout = cmp.Or(config.ConnectTimeout, connectTimeout)

	// At login, a server announces the process id of the session. A pooler has not chosen a session yet, and makes one up.
	// So a direct connection needs no further round trip.
	ifDirect := fmt.Sprintf(" WHERE pg_catalog.pg_backend_pid() OPERATOR(pg_catalog.=) %d", conn.PgConn().PID())
	if rows, err := probe(ctx, conn.PgConn(), config.ConnectTimeout, query+ifDirect); err != nil || len(rows) > 0 {
		return err
	}

	if err := checkPoolMode(ctx, conn.PgConn(), config); err != nil {
		return err
	}
	_, err := probe(ctx, conn.PgConn(), config.ConnectTimeout, query)
	return err
}

var errPooler = errors.New("the DSN leads to a pooler that shares server sessions among its clients (in PgBouncer, pool_mode = transaction), " +
	"where Concordat's settings and locks would leak into your applications' sessions: use the server's direct address, or a separate pool with pool_mode = session")

// checkPoolMode detects transaction pooling: one connection sees two sessions, or two connections see the same.
func checkPoolMode(ctx context.Context, conn *pgconn.PgConn, config *pgconn.Config) error {
	other, err := pgconn.ConnectConfig(ctx, config)
	if err != nil {
		return fmt.Errorf("open a second connection, to check the pooler's mode: %w", ConnectError(err))
	}
	defer other.Close(ctx)

	sessionOf := map[*pgconn.PgConn]string{}
	for range 5 { // other clients of the pooler may take a session in between
		for _, c := range []*pgconn.PgConn{conn, conn, other} { // twice, for a pooler that alternates between two sessions
			rows, err := probe(ctx, c, config.ConnectTimeout, "SELECT pg_catalog.pg_backend_pid()")
			if err != nil {
				return err
			}

			pid := string(rows[0][0])
			sessionOf[c] = cmp.Or(sessionOf[c], pid)
			if hasMoved := sessionOf[c] != pid; hasMoved || sessionOf[conn] == sessionOf[other] {
				return errPooler
			}
		}
	}
	return nil
}

// probe runs a query of checkSession. It prepares no statement, because that would stay on the session too.
func probe(ctx context.Context, conn *pgconn.PgConn, limit time.Duration, query string) (rows [][][]byte, _ error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	results, err := conn.Exec(ctx, query).ReadAll()
	switch {
	case errors.Is(err, context.DeadlineExceeded): // a pooler accepts a login even if it has no free session
		return nil, participant.Transient(fmt.Errorf("the server did not respond after the login; if the DSN leads to a pooler, "+
			"its pool needs two free sessions, or else use the server's direct address: %w", err))
	case err != nil:
		return nil, ConnectError(err)
	}
	return results[0].Rows, nil
}

// read runs do in a transaction with sqlLocalSettings, and rolls that back. Inside a transaction it uses a savepoint,
// so the caller can continue after an error.
func read(ctx context.Context, conn *pgx.Conn, do func() error) error {
	begin, rollback := sqlBegin, "ROLLBACK"
	if isNested := conn.PgConn().TxStatus() != 'I'; isNested {
		begin, rollback = "SAVEPOINT nested", "ROLLBACK TO nested; RELEASE nested"
	}

	_, err := conn.Exec(ctx, begin+"; "+sqlLocalSettings)
	if err == nil {
		err = do()
	}

	if _, rollbackErr := conn.Exec(ctx, rollback); rollbackErr != nil {
		_ = conn.Close(ctx) // its transaction may still be open
		return cmp.Or(err, rollbackErr)
	}
	return err
}

// write runs do in a transaction with sqlLocalSettings, and commits that unless do fails.
func write(ctx context.Context, conn *pgx.Conn, do func() error) error {
	options := pgx.TxOptions{BeginQuery: sqlBeginWriting + "; " + sqlLocalSettings}
	return pgx.BeginTxFunc(ctx, conn, options, func(pgx.Tx) error { return do() })
}

// exec runs statements in a transaction of their own.
func exec(ctx context.Context, conn *pgx.Conn, statements string, args ...any) error {
	return write(ctx, conn, func() error {
		_, err := conn.Exec(ctx, statements, args...)
		return err
	})
}

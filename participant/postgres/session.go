package postgres

import (
	"context"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Between two branches a session is reset as by DISCARD ALL, except that cached prepared statements are kept.
const (
	// sqlResetRole restores the agent's role before PREPARE, because only the preparing role may commit. RESET
	// ROLE comes last: it returns to the role set by ALTER ROLE … SET role.
	sqlResetRole = "RESET SESSION AUTHORIZATION; RESET ROLE"

	// sqlReset, completed below, divides by zero if the branch left a statement created by SQL PREPARE.
	sqlReset = "RESET ALL; DISCARD SEQUENCES; " + sqlSessionSettings + `, pg_advisory_unlock_all(),
	1 / (NOT EXISTS (SELECT FROM pg_prepared_statement() WHERE from_sql`

	// sqlCleanPrepared suffices after PREPARE TRANSACTION, which rejects temporary tables, held cursors and
	// LISTEN.
	sqlCleanPrepared = sqlReset + "))::int"

	// sqlClean is the full reset. It also detects named statements of a Work; cached ones are named by a hash.
	sqlClean = "CLOSE ALL; UNLISTEN *; DISCARD TEMP; " + sqlResetRole + "; " + sqlReset + " OR name !~ '^stmt(cache)?_[0-9a-f]{48}$'))::int"
)

// The individual statements of sqlResetRole and sqlCleanPrepared, for pipelines.
var (
	roleResets = strings.Split(sqlResetRole, "; ")
	cleans     = strings.Split(sqlCleanPrepared, "; ")
)

const (
	// Limits of a session's statement cache: the number of texts and the size of each.
	maxStatements     = 256
	maxStatementBytes = 4 << 10
)

// release returns a branch's session to the pool. Unless isClean, it first resets it in the background.
func release(conn *pgxpool.Conn, isClean bool) {
	if isClean {
		conn.Release()
		return
	}
	go func() {
		defer conn.Release()
		ctx, cancel := context.WithTimeout(context.Background(), cleanTimeout)
		defer cancel()
		if conn.Conn().PgConn().TxStatus() == 'I' {
			_, err := conn.Exec(ctx, sqlClean)
			if isCode(err, divisionByZero) { // the branch has left a prepared statement
				dropStatements(ctx, conn.Conn())
				_, err = conn.Exec(ctx, sqlClean)
			}
			if err == nil {
				return
			}
		}
		_ = conn.Conn().Close(ctx)
	}()
}

// statement returns sql prepared on the session, or nil if it is new, too long or invalid. Preparing only on the
// second use skips one-off texts with inline values.
func (s *Store) statement(ctx context.Context, conn *pgx.Conn, sql string) *pgconn.StatementDescription {
	seen := conn.PgConn().CustomData()
	if len(sql) > maxStatementBytes {
		return nil
	}
	if _, again := seen[sql]; !again {
		seen[sql] = isWrite(sql)
		if !s.options.prepareAtOnce {
			return nil
		}
	}
	st, err := conn.Prepare(ctx, sql, sql)
	if err != nil {
		return nil
	}
	return st
}

// dropStatements deallocates the session's prepared statements. A failure shows at the next statement.
func dropStatements(ctx context.Context, conn *pgx.Conn) {
	clear(conn.PgConn().CustomData())
	_ = conn.DeallocateAll(ctx)
}

// mayBeStale reports whether e may be caused by a cached statement that was deallocated or whose tables changed.
func mayBeStale(e *pgconn.PgError) bool {
	return len(e.Code) == 5 && slices.Contains([]string{"0A", "22", "26", "42"}, e.Code[:2])
}

// rollback rolls back the open transaction, if any, even if ctx is done.
func rollback(ctx context.Context, conn *pgx.Conn) {
	if conn.IsClosed() || conn.PgConn().TxStatus() == 'I' {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanTimeout)
	defer cancel()
	// If this fails the connection is not idle, and the pool closes it.
	_, _ = conn.Exec(ctx, "ROLLBACK")
}

package postgres

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
)

// Settings of sessions, as lists of expressions. They are applied after connecting, because pgbouncer rejects unknown
// startup parameters.
const (
	// clientCheck makes the server notice a dead client while a statement runs, and release its locks. It is the only
	// change to a session that runs the application's Work.
	clientCheck = `pg_catalog.set_config('client_connection_check_interval', '1s', false)`
	// textSettings is for sessions whose values this package converts, and whose statements it prepares.
	textSettings = `pg_catalog.set_config('client_encoding', 'UTF8', false), pg_catalog.set_config('bytea_output', 'hex', false),
	pg_catalog.set_config('lock_timeout', '2s', false)`
	// journalSettings is for sessions that run no branch. The journal tables change size faster than they are analyzed,
	// so index scans are forced. A query that needs another scan then seems so expensive that JIT would compile it.
	// Keepalives release the session's locks if this machine disappears. A transaction may hold the participant's row,
	// which every other agent needs after an election, so the server ends an idle one sooner.
	journalSettings = textSettings + `,
	set_config('default_transaction_read_only', 'off', false), set_config('default_transaction_isolation', 'read committed', false),
	set_config('jit', 'off', false), set_config('idle_in_transaction_session_timeout', '5s', false), set_config('tcp_user_timeout', '25s', false),
	set_config('enable_seqscan', 'off', false), set_config('enable_bitmapscan', 'off', false), set_config('plan_cache_mode', 'force_generic_plan', false),
	set_config('tcp_keepalives_idle', '10', false), set_config('tcp_keepalives_interval', '5', false), set_config('tcp_keepalives_count', '3', false)`
)

// sessionSQL has the complete settings of each kind of session, for one kind of server.
type sessionSQL struct {
	work, text, journal string
	// cleans are individual statements for pipelines. They suffice after PREPARE TRANSACTION, which rejects temporary
	// tables, held cursors and LISTEN.
	cleans []string
}

func newSessionSQL(common string) *sessionSQL {
	text := common + ", " + textSettings
	return &sessionSQL{
		work: common, text: text, journal: common + ", " + journalSettings + ", " + sqlDurable("false"),
		cleans: strings.Split(sqlReset(text, "from_sql"), "; "),
	}
}

var withClientCheck, withoutClientCheck = newSessionSQL(clientCheck), newSessionSQL("NULL")

func (s *store) sessionSQL() *sessionSQL {
	if s.lacksClientCheck.Load() {
		return withoutClientCheck
	}
	return withClientCheck
}

// applySettings gives a new session the settings that choose returns. A server that cannot detect a closed socket, as on
// Windows, refuses clientCheck; the store then does without it.
func (s *store) applySettings(ctx context.Context, conn *pgx.Conn, choose func(*sessionSQL) string) error {
	_, err := conn.Exec(ctx, "SELECT "+choose(s.sessionSQL()))
	if isCode(err, "22023") { // invalid_parameter_value
		if _, err = conn.Exec(ctx, "SELECT "+choose(withoutClientCheck)); err == nil {
			s.lacksClientCheck.Store(true)
		}
	}
	return wrap("set up the session", err)
}

// sqlResetRole restores the agent's role before PREPARE, because only the preparing role may commit. RESET ROLE comes
// last: it returns to the role set by ALTER ROLE … SET role.
const sqlResetRole = "RESET SESSION AUTHORIZATION; RESET ROLE"

// sqlReset resets a session and applies settings. It fails with codeLeftover if a prepared statement matches leftover.
func sqlReset(settings, leftover string) string {
	return "RESET ALL; DISCARD SEQUENCES; SELECT " + settings + `, pg_catalog.pg_advisory_unlock_all(),
	CASE WHEN EXISTS (SELECT FROM pg_catalog.pg_prepared_statement() WHERE ` + leftover + ") THEN " + sqlFail(codeLeftover, "the branch left a prepared statement") + " END"
}

// sqlClean resets a session between two branches as DISCARD ALL does, but keeps the cached prepared statements. Those
// are named by a hash.
func sqlClean(settings string) string {
	return "CLOSE ALL; UNLISTEN *; DISCARD TEMP; " + sqlResetRole + "; " + sqlReset(settings, "from_sql OR name OPERATOR(pg_catalog.!~) '^stmt(cache)?_[0-9a-f]{48}$'")
}

// roleResets are individual statements for pipelines.
var roleResets = strings.Split(sqlResetRole, "; ")

// configured is what the DSN, the role or the database sets for new sessions.
type configured struct {
	readCommitted         bool
	lock, statement, idle time.Duration // timeouts; 0 is none
}

const sqlConfigured = `SELECT ` + sqlReadCommitted + `, current_setting('lock_timeout')::interval,
	current_setting('statement_timeout')::interval, current_setting('idle_in_transaction_session_timeout')::interval`

// initBranchSession sets up a new connection for branches.
func (s *store) initBranchSession(ctx context.Context, conn *pgx.Conn) error {
	var c configured
	if err := conn.QueryRow(ctx, sqlConfigured).Scan(&c.readCommitted, &c.lock, &c.statement, &c.idle); err != nil {
		return fmt.Errorf("read the session's settings: %w", err)
	}
	s.configured.Store(&c)
	if err := s.applySettings(ctx, conn, s.branchSettings); err != nil {
		return err
	}
	if err := s.checkNewConnection(ctx, conn); err != nil || s.refusesPayloads {
		return err
	}

	// A Work uses the application's tables, so it needs their search path. From here on, this package's statements must
	// qualify every name; see sqlEquals.
	_, err := conn.Exec(ctx, "RESET search_path")
	return wrap("set up the session", err)
}

func (s *store) branchSettings(all *sessionSQL) string {
	if sqlbranch.SameFunc(s.options.Work, Statements) {
		return all.text
	}
	return all.work
}

// initJournalSession sets up a new connection that runs no branch.
func (s *store) initJournalSession(ctx context.Context, conn *pgx.Conn) error {
	if err := s.setJournalSettings(ctx, conn); err != nil {
		return err
	}
	return s.checkNewConnection(ctx, conn)
}

func (s *store) setJournalSettings(ctx context.Context, conn *pgx.Conn) error {
	return s.applySettings(ctx, conn, func(all *sessionSQL) string { return all.journal })
}

// timeouts are the limits of a branch, in milliseconds.
type timeouts struct{ entry, lock, statement, idle string }

// timeouts returns the limits for the budget of ctx, or the configured ones where those are shorter. The lock timeout is
// only the configured one: see limitLockWaits.
func (s *store) timeouts(ctx context.Context) timeouts {
	c := s.configured.Load()
	left := sqlbranch.Budget(ctx)
	shorter := func(configured, own time.Duration) string { return milliseconds(min(cmp.Or(configured, own), own)) }
	return timeouts{
		entry: milliseconds(min(entryWait, left)), lock: strconv.FormatInt(c.lock.Milliseconds(), 10),
		statement: shorter(c.statement, left), idle: shorter(c.idle, left+sqlbranch.IdleGrace),
	}
}

const (
	// Limits of a session's statement cache: the number of texts and the size of each.
	maxStatements     = 256
	maxStatementBytes = 4 << 10
)

// release returns a branch's session to the pool. Unless isClean, it first resets it in the background.
func (s *store) release(conn pooledConn, isClean bool) {
	if isClean || s.refusesPayloads { // without a Work nothing has changed, and a reset would undo pgschema.ClaimSession
		conn.Release()
		return
	}
	go func() {
		defer conn.Release()
		ctx, cancel := context.WithTimeout(context.Background(), cleanTimeout)
		defer cancel()
		if conn.Conn().PgConn().TxStatus() == 'I' {
			clean := sqlClean(s.branchSettings(s.sessionSQL()))
			_, err := conn.Exec(ctx, clean)
			if isCode(err, codeLeftover) {
				dropStatements(ctx, conn.Conn())
				_, err = conn.Exec(ctx, clean)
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
func (s *store) statement(ctx context.Context, conn *pgx.Conn, sql string) *pgconn.StatementDescription {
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

// dropStatements rolls back, and deallocates the session's prepared statements. A failure shows at the next statement.
func dropStatements(ctx context.Context, conn *pgx.Conn) {
	rollback(ctx, conn)
	clear(conn.PgConn().CustomData())
	_ = conn.DeallocateAll(ctx)
}

// mayBeStale reports whether e may be caused by a cached statement whose tables have changed.
func mayBeStale(e *pgconn.PgError) bool {
	return len(e.Code) == 5 && slices.Contains([]string{"0A", "22", "42"}, e.Code[:2])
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

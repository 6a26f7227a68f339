package postgres

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Thresholds for the warnings of Diagnose.
const (
	warnUsage   = 0.8              // fraction of max_prepared_transactions
	warnAge     = 10 * time.Minute // age of a prepared transaction
	warnHorizon = 10_000           // transactions whose dead rows a session keeps from vacuum
)

const sqlServerSettings = `SELECT current_setting('max_prepared_transactions')::int, current_setting('max_connections')::int,
	(SELECT reset_val FROM pg_catalog.pg_settings WHERE name = 'synchronous_commit'),
	(SELECT reset_val::float8 / 1000 FROM pg_catalog.pg_settings WHERE name = 'idle_in_transaction_session_timeout'),
	(SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user),
	session_user = current_user OR pg_has_role('pg_signal_backend', 'USAGE')`

// sqlStandbys counts the connected synchronous standbys, including any whose state the role may not see.
const sqlStandbys = `SELECT current_setting('synchronous_standby_names'),
	(SELECT count(*) FROM pg_catalog.pg_stat_replication WHERE coalesce(sync_state IN ('sync', 'quorum'), true))::int`

// standbysRequired matches the number in FIRST 2 (a, b, c), ANY 2 (a, b, c) and 2 (a, b, c).
var standbysRequired = regexp.MustCompile(`^\s*(?:(?i:FIRST|ANY)\s+)?(\d+)\s*\(`)

// checkStandbys checks that the synchronous standbys are connected.
func (s *store) checkStandbys(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	var names string
	var connected int
	if err := conn.QueryRow(ctx, sqlStandbys).Scan(&names, &connected); err != nil {
		return fmt.Errorf("count synchronous standbys: %w", err)
	}
	need := 1
	if n := standbysRequired.FindStringSubmatch(names); n != nil {
		need, _ = strconv.Atoi(n[1]) // digits
	}
	ok := names == "" || connected >= need
	problem := fmt.Sprintf("synchronous_standby_names is %q, but only %d of %d standbys are connected: every prepare and commit blocks", names, connected, need)
	hint := "start the standby, or stop requiring it: ALTER SYSTEM SET synchronous_standby_names = ''; SELECT pg_catalog.pg_reload_conf()"
	f.Check(ok, pb.Finding_BROKEN, "synchronous standbys", "none is missing", problem, hint)
	return nil
}

// sqlOldestSession finds the session that holds back vacuum the most: by a transaction that has written, in any database,
// or by a snapshot in this database or on a standby. A snapshot counts only if it is older than a new one would be,
// because otherwise it merely reflects someone else's transaction. Every role may see these columns.
var sqlOldestSession = `SELECT pid, ` + pgschema.SQLBytes("usename") + `, application_name, behind FROM pg_catalog.pg_stat_activity, LATERAL greatest(age(backend_xid),
	CASE WHEN coalesce(datname = current_database(), true) AND age(backend_xmin) > age(xid(pg_snapshot_xmin(pg_current_snapshot()))) THEN age(backend_xmin) END) AS behind
WHERE behind IS NOT NULL AND usename IS NOT NULL AND pid NOT IN (SELECT pid FROM pg_catalog.pg_stat_progress_vacuum)
ORDER BY behind DESC LIMIT 1`

// checkVacuum names the session that holds back vacuum. Every branch leaves a dead row in Concordat's tables.
func checkVacuum(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	var pid, behind int
	var user []byte
	var application string
	err := conn.QueryRow(ctx, sqlOldestSession).Scan(&pid, &user, &application, &behind)
	if err != nil && !errors.Is(err, pgx.ErrNoRows) {
		return fmt.Errorf("find the oldest snapshot: %w", err)
	}

	f.Check(behind < warnHorizon, pb.Finding_ADVICE, "vacuum", "no session holds it back for long",
		fmt.Sprintf("session %d (user %q, client %q) holds back vacuum by %d transactions, so Concordat's tables grow with every commit", pid, user, application, behind),
		fmt.Sprintf("let a backup or report finish. If the session is abandoned, end it, which rolls back its transaction: SELECT pg_catalog.pg_terminate_backend(%d)", pid))
	return nil
}

// Diagnose checks the server's version and settings, the role, the prepared transactions, and the database's own code.
func (s *store) Diagnose(ctx context.Context) ([]*pb.Finding, error) {
	d := sqlbranch.Diagnosis{IsServerTimeout: func(err error) bool { return isCode(err, lockNotAvailable) || isCode(err, queryCanceled) }}
	run := func(subject string, check func(context.Context, *pgx.Conn, *sqlbranch.Findings) error) {
		d.Run(ctx, subject, func(f *sqlbranch.Findings) error {
			return s.withControl(ctx, func(conn *pgx.Conn) error { return check(ctx, conn, f) })
		})
	}

	run("server settings", s.checkServerSettings)
	run("synchronous standbys", s.checkStandbys)
	run("vacuum", checkVacuum)
	d.Run(ctx, "prepared transactions", func(f *sqlbranch.Findings) error { return s.checkPrepared(ctx, f) })

	lacksRoutine := false
	run("schema concordat", func(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
		complete, err := pgschema.DiagnoseSchema(ctx, conn, f)
		lacksRoutine = err == nil && !complete
		return err
	})
	lacksGrant := false
	if !lacksRoutine {
		run("grants", func(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
			mayGoOn, err := pgschema.DiagnoseGrants(ctx, conn, f)
			lacksGrant = err == nil && !mayGoOn
			return err
		})
	}
	if lacksGrant {
		return d.Findings, nil
	}

	run("drain and list of settings", pgschema.Diagnose)
	if !lacksRoutine {
		run("application branches", s.diagnoseApplications)
	}
	if d.Err != nil {
		return nil, d.Err
	}

	var report schema.Report
	report.Run(ctx, pgschema.AgentChecks(s.withControl))
	return append(d.Findings, report.Findings.Proto()...), nil
}

// checkServerSettings checks the settings of the server and of the agent's role.
func (s *store) checkServerSettings(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	var durability string
	var capacity, connections int
	var super, signals bool
	var idle float64
	if err := conn.QueryRow(ctx, sqlServerSettings).Scan(&capacity, &connections, &durability, &idle, &super, &signals); err != nil {
		return fmt.Errorf("read the server's settings: %w", err)
	}

	f.Check(durability != "off", pb.Finding_ADVICE, "synchronous_commit", durability, "off; this participant turns it on for its branches and its journal",
		"ALTER SYSTEM SET synchronous_commit = on; SELECT pg_catalog.pg_reload_conf()")
	f.Check(signals, pb.Finding_ADVICE, "pg_signal_backend", "not needed, or granted", "the role differs from the login user and may not terminate the sessions of earlier login users",
		"GRANT pg_signal_backend TO the participant's role")
	f.Check(capacity >= s.options.MaxBranches, pb.Finding_BROKEN, "concurrent branches", "within max_prepared_transactions",
		fmt.Sprintf("max_prepared_transactions is %d, but up to %d branches execute concurrently", capacity, s.options.MaxBranches),
		fmt.Sprintf("ALTER SYSTEM SET max_prepared_transactions = %d, then restart the server", max(2000, 4*s.options.MaxBranches)))
	f.Check(!super, pb.Finding_ADVICE, "privileges", "the role is not a superuser", "the role is a superuser, so the statements of branches run as superuser",
		"create a role for the participant with only the privileges it needs")
	f.Check(idle == 0 || idle > sqlbranch.IdleGrace.Seconds(), pb.Finding_ADVICE, "idle_in_transaction_session_timeout", fmt.Sprintf("%.0f s (0: none)", idle),
		fmt.Sprintf("%.1f s: the server may terminate a branch between two statements", idle), "ALTER ROLE … SET idle_in_transaction_session_timeout = 0")
	return nil
}

// checkPrepared checks the number and the age of the server's prepared transactions.
func (s *store) checkPrepared(ctx context.Context, f *sqlbranch.Findings) error {
	census, err := s.Census(ctx)
	if err != nil {
		return err
	}

	used := len(census.GetPrepared())
	usage := fmt.Sprintf("%d of %d slots for prepared transactions are in use", used, census.GetCapacity())
	f.Check(float64(used) <= warnUsage*float64(census.GetCapacity()), pb.Finding_ADVICE, "capacity", usage,
		usage+": branches are rejected when none is free", shell.Command("concordat participants prepared", s.options.Name))
	for _, p := range census.GetPrepared() {
		if age := time.Duration(p.GetAgeSeconds() * float64(time.Second)); age > warnAge {
			f.Check(false, pb.Finding_ADVICE, "old prepared transaction", "", fmt.Sprintf("%s of %s in %s has been prepared for %s: it holds its locks, and %s",
				p.GetName(), p.GetUser(), p.GetDatabase(), age.Round(time.Second), census.GetHorizon()),
				"the cluster settles its own branches, and the owner of another transaction must settle that one. "+
					"Only after you have confirmed that its role belongs to no application, end it with ROLLBACK PREPARED")
		}
	}
	return nil
}

// diagnoseApplications checks what application branches need. It calls the routines of the schema.
func (s *store) diagnoseApplications(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	branches, err := s.listApplications(ctx, conn)
	if err != nil {
		return err
	}
	var admitted, closed bool
	var participants []string
	var roles roleReport
	batch := &pgx.Batch{}
	batch.Queue(`SELECT `+sqlAdmitted+`, `+sqlClosed+`, ARRAY(SELECT name FROM concordat.participant ORDER BY name) FROM concordat.participant WHERE name = $1`, s.options.Name).
		QueryRow(func(row pgx.Row) error { return row.Scan(&admitted, &closed, &participants) })
	batch.Queue(sqlRoles, names(branches)).QueryRow(roles.scan)
	if err := conn.SendBatch(ctx, batch).Close(); err != nil {
		return fmt.Errorf("check the roles: %w", err)
	}
	f.CheckOpen(closed)
	ready := "applications can prepare branches"
	if len(participants) > 1 {
		ready += "; they must name their participant, one of " + strings.Join(participants, ", ")
	}
	executesSQL := sqlbranch.SameFunc(s.options.Work, Statements)
	roles.diagnose(f, executesSQL)
	f.Check(admitted, pb.Finding_ADVICE, "application branches", ready,
		"applications cannot prepare branches: the cluster has not admitted this server", "concordat alerts")
	f.Check(!executesSQL || len(roles.granted) == 0, pb.Finding_ADVICE, "roles of submitted SQL", "submitted SQL can act as no other login role",
		"the agent runs with --allow-sql, so its callers can act as "+joinNames(roles.granted, ", "),
		"remove --allow-sql, and execute submitted SQL in a second participant with a role of its own: 'concordat database setup --participant NAME --agent-user ROLE'")
	return nil
}

package pgschema

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/schema"
)

// CheckServer returns the reasons why an agent with this role cannot use the server. The error for a standby is
// participant.Transient.
func CheckServer(ctx context.Context, conn *pgx.Conn, role string) error {
	var findings schema.Findings
	err := (&checker{roles: []string{role}}).checkServer(ctx, conn, &findings)

	for _, finding := range findings.In(schema.Blocker) {
		problem := errors.New(finding.String())
		if finding.Subject == standby.Subject {
			problem = participant.Transient(problem)
		}
		err = errors.Join(err, problem)
	}
	return err
}

var standby = schema.Finding{
	Category: schema.Blocker, Subject: "role of the server", Page: schema.Manual("operate/failover.md#requirements"),
	Consequence: "the server is a standby and cannot prepare transactions",
	Fix:         "use the primary's address, or list several hosts with target_session_attrs=read-write",
}

// instanceFunctions identify the server and its start. Some managed services withhold functions.
var instanceFunctions = []string{"pg_control_system()", "pg_postmaster_start_time()"}

// checkServer checks what an agent needs in order to start. A role that does not exist yet counts as PUBLIC.
func (c *checker) checkServer(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
	var capacity int
	var isStandby, mayCall bool
	var withheld []string
	err := conn.QueryRow(ctx, `SELECT current_setting('max_prepared_transactions')::int, pg_is_in_recovery(),
	(SELECT bool_and(has_function_privilege(to_regprocedure(f), 'EXECUTE') IS TRUE) FROM unnest($1::text[]) f),
	ARRAY(SELECT DISTINCT f FROM unnest($1::text[]) f, unnest($2::name[]) role LEFT JOIN pg_roles ON rolname = role
		WHERE has_function_privilege(coalesce(rolname, 'public'), to_regprocedure(f), 'EXECUTE') IS NOT TRUE)`,
		instanceFunctions, c.roles).Scan(&capacity, &isStandby, &mayCall, &withheld)
	if err != nil {
		return fmt.Errorf("read the server's settings: %w", err)
	}

	checkVersion(conn.PgConn().ParameterStatus("server_version"), f)
	f.Check(!isStandby, "it is a primary", standby)
	f.Check(capacity > 0, fmt.Sprint(capacity), schema.Finding{
		Category: schema.Blocker, Subject: "max_prepared_transactions", Page: requirementsPage,
		Consequence: "max_prepared_transactions is 0, so nothing can be prepared",
		Fix: "on standbys first, raise it in postgresql.conf (on Debian, 'pg_conftool set max_prepared_transactions 2000') or, " +
			"as an administrator, run: ALTER SYSTEM SET max_prepared_transactions = 2000; and then restart the server",
	})

	hazard := schema.Finding{
		Category: schema.Blocker, Subject: "functions that identify the server", Page: schema.Manual("operate/managed-databases.md#what-is-unknown"),
		Consequence: "the agent needs them to notice a restore or failover, and the server withholds that, as some managed services do",
		Fix:         "if yours allows it, as an administrator, run: GRANT EXECUTE ON FUNCTION " + strings.Join(withheld, ", ") + " TO PUBLIC;",
	}

	// A managed service may also grant access to a function but make it fail when called.
	if len(withheld) == 0 && mayCall {
		err := read(ctx, conn, func() error {
			_, err := conn.Exec(ctx, "SELECT "+strings.Join(instanceFunctions, ", "))
			return err
		})
		if conn.IsClosed() || codeOf(err) == queryCanceled {
			return err
		}
		if err != nil {
			withheld = instanceFunctions
			hazard.Consequence += ": " + err.Error()
			hazard.Fix = "use a server on which they work"
		}
	}
	f.Report(hazard, withheld)
	return nil
}

// checkVersion refuses an old server, and warns of an untested one. version is a string such as "18.1" or "19beta2".
func checkVersion(version string, f *schema.Findings) {
	var major int
	_, _ = fmt.Sscanf(version, "%d", &major) // an unreadable version counts as too old

	series := fmt.Sprint(major)
	if schema.PostgreSQL.IsTooOld(series) {
		schema.RefuseVersion(f, "PostgreSQL "+series+" is too old", fmt.Sprintf("upgrade to a tested series (%s)", schema.PostgreSQL))
		return
	}
	schema.PostgreSQL.WarnIfUntested(f, series, version, "SERIALIZABLE across databases relies on behavior that PostgreSQL's manual does not promise")
}

// checkServerSettings only warns of durability, because the server cannot tell whether its storage needs these settings.
func checkServerSettings(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
	var isDurable, floodsStatistics bool
	err := conn.QueryRow(ctx, `SELECT current_setting('fsync')::boolean AND current_setting('full_page_writes')::boolean,
	current_setting('server_version_num')::int < 170000 AND EXISTS (SELECT FROM pg_settings WHERE name = 'pg_stat_statements.track_utility' AND setting = 'on')`).
		Scan(&isDurable, &floodsStatistics)
	if err != nil {
		return err
	}

	f.Check(isDurable, "both are on", notDurable)
	f.Check(!floodsStatistics, "branches do not displace its entries", schema.Finding{
		Category: schema.Other, Subject: "pg_stat_statements", Page: schema.Manual("operate/databases.md#statement-statistics"),
		Consequence: "before PostgreSQL 17, each branch adds entries, which soon displace those of your own queries",
		Fix:         "set pg_stat_statements.track_utility = off",
	})
	return nil
}

var notDurable = schema.Finding{
	Category: schema.WrongData, Subject: "fsync and full_page_writes", Page: requirementsPage,
	Consequence: "at least one is off, so a machine crash may lose prepared branches",
	Fix:         "turn both on, unless the storage does not need them: Amazon Aurora and Neon make commits durable by other means, and ZFS needs fsync but not full_page_writes",
}

// sqlSubtransactions lists the connected physical standbys. Any role may see a WAL sender's name and database, and only
// logical replication senders have a database. PostgreSQL's own backup tools read the log too, but serve no queries.
const sqlSubtransactions = `SELECT EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'logical'),
	ARRAY(SELECT 'standby ' || quote_literal(a.application_name) FROM pg_stat_replication JOIN pg_stat_activity a USING (pid)
		WHERE current_setting('wal_level') = 'logical' AND a.datid IS NULL AND a.application_name NOT IN ('pg_basebackup', 'pg_receivewal'))`

// checkSubtransactions warns of slow reads on standbys. Branches write in savepoints, and with wal_level = logical
// a single one can make a standby's snapshots overflow.
func checkSubtransactions(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
	var hasLogicalSlots bool
	var standbys []string
	err := conn.QueryRow(ctx, sqlSubtransactions).Scan(&hasLogicalSlots, &standbys)

	hazard := schema.Finding{
		Category: schema.Other, Subject: "subtransactions", Page: schema.Manual("operate/databases.md#subtransactions"),
		Consequence: "wal_level is logical, so the savepoints of branches slow down a standby's queries while any transaction that has written stays open here",
		Fix:         "if a standby serves queries, keep the transactions that write on this server short",
	}
	if !hasLogicalSlots { // with such a slot, the server would refuse to start at a lower level
		hazard.Fix += ". Or, if nothing needs logical decoding: ALTER SYSTEM SET wal_level = replica, then restart the server"
	}
	f.Report(hazard, standbys)
	return err
}

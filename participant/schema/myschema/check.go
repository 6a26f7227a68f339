// Package myschema is package schema for MariaDB and MySQL. It is not public: its API may change in any release.
//
// Concordat's tables and procedures for the database bank are in a second database, concordat_bank. An application
// usually has all privileges on its own database, so it could replace what the agent uses there. And migration tools
// refuse a database with unknown tables, or drop those tables.
package myschema

import (
	"context"
	"database/sql"
	"embed"
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

//go:embed migrations routines*.sql
var files embed.FS

// Current is the schema of this release.
var Current = schema.MustLoad(files)

// readInstalled returns the schema's version. It first looks for views and triggers, through which another user's code
// would run in our session. These servers do not record who owns a table, but a plain table contains no code.
func (s Server) readInstalled(ctx context.Context, db Querier) (installed schema.Installed, err error) {
	foreign, err := column(ctx, db, "SELECT CONCAT(COALESCE(CONCAT(engine, ' table '), 'view '), table_name) FROM information_schema.tables"+
		" WHERE table_schema = ? AND (table_type = 'VIEW' OR engine <> 'InnoDB')", s.Journal()) // MariaDB shows no engine for a table that is being altered
	if err != nil {
		return installed, err
	}
	triggers, err := column(ctx, db, "SELECT CONCAT('trigger ', trigger_name) FROM information_schema.triggers WHERE event_object_schema = ?", s.Journal())
	if err != nil {
		return installed, err
	}
	if foreign = append(foreign, triggers...); len(foreign) > 0 {
		return installed, fmt.Errorf("the database %s has objects that are not Concordat's, and could run another user's code or lose writes: %s. "+
			"Find out who has created them, and undo that", s.Journal(), strings.Join(foreign, ", "))
	}

	err = db.QueryRowContext(ctx, "SELECT COALESCE(MAX(version), 0), COALESCE(MAX(oldest_agent), 0) FROM "+s.Table("concordat_migration")).
		Scan(&installed.Version, &installed.OldestAgent)
	if slices.Contains([]uint16{errNoSuchDatabase, errNoSuchTable, errTableDenied}, errorNumber(err)) {
		err = nil
	}
	return installed, err
}

// Verify returns an error unless an agent of this release can use the schema safely.
func (s Server) Verify(ctx context.Context, db Querier) error {
	installed, err := s.readInstalled(ctx, db)
	if err != nil {
		return err
	}
	return Current.Fits(installed)
}

// Diagnose checks the schema, the server's other users, and its known bugs.
func (s Server) Diagnose(ctx context.Context, db *sql.DB, d *sqlbranch.Diagnosis) {
	d.Run(ctx, "schema", func(f *sqlbranch.Findings) error { return s.diagnoseSchema(ctx, db, f) })
	d.Run(ctx, "drain", func(f *sqlbranch.Findings) error {
		holder, err := s.findDrainHolder(ctx, db)
		holder.Diagnose(f)
		return err
	})

	if s.MariaDB {
		d.Run(ctx, "trusted users", func(f *sqlbranch.Findings) error {
			// No setting changes this, so it is reported as a fact rather than as advice.
			trusted, err := trustedUsers(ctx, db)
			f.Check(err == nil, pb.Finding_ADVICE, "trusted users", trusted, fmt.Sprint("cannot be listed: ", err), "run "+schema.SetupCommand)
			return ctx.Err()
		})
		d.Run(ctx, restoreConnectionID, func(f *sqlbranch.Findings) error { return s.diagnoseDefiner(ctx, db, f) })
	}

	d.Run(ctx, "supported version", func(f *sqlbranch.Findings) error {
		allowed, err := s.readAllowed(ctx, db)
		if err != nil {
			return err
		}
		return s.checkSupport(ctx, db, allowed, f)
	})
	d.Run(ctx, "readers of the binary log", func(f *sqlbranch.Findings) error { return s.checkBinlogReaders(ctx, db, f) })
	d.Run(ctx, "tables with known risks", func(f *sqlbranch.Findings) error { return s.checkTables(ctx, db, f) })
}

func (s Server) diagnoseSchema(ctx context.Context, db *sql.DB, f *sqlbranch.Findings) error {
	installed, err := s.readInstalled(ctx, db)
	if err == nil {
		err = Current.Fits(installed)
	}
	if err != nil {
		return err
	}

	updates, err := s.updateProcedures(ctx, db, Current)
	if err != nil {
		return err
	}
	f.Check(len(updates) == 0 || installed.Version > Current.Version(), pb.Finding_BROKEN, "schema", fmt.Sprint("version ", installed.Version),
		"a procedure is missing or was changed", "run "+schema.SetupCommand)
	return nil
}

// trustedUsers says who can split a transaction on MariaDB.
func trustedUsers(ctx context.Context, db Querier) (string, error) {
	users, err := column(ctx, db, "SELECT CONCAT(User, '@', Host) FROM mysql.user WHERE Host <> '' AND User <> 'mariadb.sys' ORDER BY 1") // a role has no host
	return "MariaDB lets every user of the server commit or roll back any prepared branch, so all of these must be trusted: " + strings.Join(users, ", "), err
}

// checkBinlogReaders names the sessions that stream the binary log. The server cannot tell a replica from another program.
func (s Server) checkBinlogReaders(ctx context.Context, db Querier, f *sqlbranch.Findings) error {
	forReplicas := "A replica must not filter out " + s.Journal()
	if s.MariaDB {
		forReplicas += ", and must be checked after each crash of its primary"
	}

	readers, err := column(ctx, db, "SELECT CONCAT(user, '@', host) FROM "+s.SQLProcesslist()+" WHERE command LIKE 'Binlog Dump%' ORDER BY 1")
	f.Check(len(readers) == 0, pb.Finding_ADVICE, "readers of the binary log", "none is connected",
		strings.Join(readers, ", ")+": the log has a branch's rows from its prepare on, and tools such as gh-ost and Debezium apply or publish them even if it is rolled back",
		"keep such tools away from tables that distributed transactions write; Debezium can capture a two-table outbox instead (docs/guides/job-queues.md#mysql-and-mariadb). "+forReplicas+" (see "+schema.BugsPage+")")
	return err
}

// CheckSettings checks the server's global variables. An agent does not start if a finding is BROKEN.
func (s Server) CheckSettings(v map[string]string) (f sqlbranch.Findings) {
	const broken, advice = pb.Finding_BROKEN, pb.Finding_ADVICE
	flush := v["innodb_flush_log_at_trx_commit"]

	if !s.MariaDB {
		checkMySQLVersion(v["version"], &f)
	}

	f.Check(!isOn(v["wsrep_on"]), broken, "wsrep_on", "no Galera", "a Galera node, where XA is not allowed", "use a server without Galera")
	f.Check(!isOn(v["read_only"]) && !isOn(v["super_read_only"]) && !isOn(v["innodb_read_only"]), broken, "read_only", "writable",
		"the server is read-only (a replica?)", "use the DSN of the primary")
	f.Check(flush == "1", broken, "innodb_flush_log_at_trx_commit", "1",
		flush+": a machine crash may lose prepared branches", "SET GLOBAL innodb_flush_log_at_trx_commit = 1")
	f.Check(!isOn(v["log_bin"]) || v["sync_binlog"] == "1", advice, "sync_binlog", "1, or no binary log",
		v["sync_binlog"]+": after a machine crash, replicas and recovery may miss branches", "SET GLOBAL sync_binlog = 1")
	f.Check(!isOn(v["log_bin"]) || v["binlog_format"] != "STATEMENT", broken, "binlog_format", "ROW, MIXED, or no binary log",
		"STATEMENT: the agent cannot write under READ COMMITTED", "SET GLOBAL binlog_format = ROW")
	if !s.MariaDB {
		f.Check(isOn(v["xa_detach_on_prepare"]), advice, "xa_detach_on_prepare", "ON",
			"OFF: only users with SESSION_VARIABLES_ADMIN can take part in interactive transactions, and submitted ones settle slowly",
			"SET PERSIST xa_detach_on_prepare = ON")
	}
	return f
}

func checkMySQLVersion(version string, f *sqlbranch.Findings) {
	s, _ := ParseVersion(version) // an unreadable version counts as too old
	switch {
	case !s.atLeast(8, 0, 30):
		f.Check(false, pb.Finding_BROKEN, "version", "", "MySQL "+version+" can lose prepared branches in a crash, as can all releases before 8.0.30",
			fmt.Sprintf("upgrade to the latest release of a tested series (%s)", schema.MySQL))
	case s.atLeast(9) && !s.atLeast(9, 7):
		schema.MySQL.WarnIfUntested(f, s.Series(), version, "XA RECOVER, which the agent runs, has crashed MySQL 9.6.0 under load")
	default:
		schema.MySQL.WarnIfUntested(f, s.Series(), version, "its XA may have unknown bugs")
	}
}

func isOn(value string) bool { return value == "ON" || value == "1" }

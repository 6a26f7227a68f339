package myschema

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/participant/schema"
)

// checker runs the list of checks. These servers hide what an account has no privilege on, mostly without an error, so
// each check first finds out what it can see.
type checker struct {
	Server
	db Querier
	// setup has the options of the setup whose verdict is wanted. It is nil in an agent, which judges the database as it is.
	setup *schema.Options
}

const codeSubject = "routines, triggers and views"

// checks returns the list. The later checks take longer the more objects the database has.
func (c checker) checks() []schema.Check {
	return []schema.Check{
		{Subject: "accepted findings", Run: c.readStoredFindings},
		{Subject: "server settings", Required: true, Run: c.checkSettings},
		{Subject: "supported version", Required: true, Run: c.checkSupport},
		{Subject: binlogFilters.Subject, Required: true, Run: c.checkBinlogFilters},
		{Subject: "readers of the binary log", FindsNamed: true, Run: c.checkBinlogReaders},
		{Subject: "Concordat's database", Required: true, Run: c.checkJournal},
		{Subject: "privileges on Concordat's database", Required: true, Run: c.checkJournalGrants},
		{Subject: "trusted users", Run: c.checkTrustedUsers},
		{Subject: transactionHistories.Subject, Run: c.checkHistories},
		{Subject: "tables", FindsNamed: true, Run: c.checkTables},
		{Subject: codeSubject, FindsNamed: true, FindsEscapes: true, Run: c.checkCode},
	}
}

// AgentChecks returns the list for an agent, whose sessions have its role.
func (s Server) AgentChecks(db Querier) []schema.Check { return checker{Server: s, db: db}.checks() }

func (a *admin) Check(ctx context.Context) schema.Report {
	s := a.server
	report := schema.Report{Database: s.Database, Account: s.User.Name + "@" + s.User.Host, Server: "MySQL " + s.Version}
	if s.MariaDB {
		report.Server = fmt.Sprintf("MariaDB %d.%d.%d", s.numbers[0], s.numbers[1], s.numbers[2])
	}

	// Setup and the agents fail with the errors of checkSchema, so it is not in their list.
	checks := []schema.Check{{Subject: "schema", Run: func(ctx context.Context, f *schema.Findings) (err error) {
		report.IsSetUp, err = a.checkSchema(ctx, f)
		return err
	}}}
	c := checker{s, a.conn, &schema.Options{}}
	checks = append(append(checks, c.checks()...), schema.Check{Subject: defaultLevel.Subject, Run: c.checkDefaultLevel})
	for i, check := range checks {
		checks[i].Run = func(ctx context.Context, f *schema.Findings) error {
			if err := a.limitSession(ctx); err != nil {
				return err
			}
			return check.Run(ctx, f)
		}
	}
	report.Run(ctx, checks)
	return report
}

// limitSession makes the session read-only, and lets the server end its statements when ctx expires.
func (a *admin) limitSession(ctx context.Context) error {
	limits := "SET SESSION lock_wait_timeout = 1"
	if deadline, ok := ctx.Deadline(); ok {
		milliseconds := min(max(time.Until(deadline).Milliseconds(), 1), math.MaxInt32)
		if a.server.MariaDB {
			limits += fmt.Sprintf(", max_statement_time = %d / 1000", milliseconds)
		} else {
			limits += fmt.Sprint(", max_execution_time = ", milliseconds)
		}
	}
	return a.exec(ctx, "SET SESSION TRANSACTION READ ONLY", limits)
}

var journalPage = schema.Manual("operate/databases.md#in-mariadb-and-mysql")

// checkSchema finds out whether setup would accept the schema that the database has.
func (a *admin) checkSchema(ctx context.Context, f *schema.Findings) (isSetUp bool, _ error) {
	installed, err := a.server.readInstalled(ctx, a.conn)
	if _, isForeign := errors.AsType[foreignObjects](err); err != nil && !isForeign {
		return false, err
	}
	if err == nil {
		_, err = a.source.Pending(installed)
	}

	if err != nil {
		f.Add(schema.UnusableSchema("schema", err))
	}
	return installed.Version > 0, nil
}

// checkJournal looks for other tables in Concordat's database. The agent gets access to all of it, and removal drops it.
func (c checker) checkJournal(ctx context.Context, f *schema.Findings) error {
	held, err := c.privileges(ctx, c.Journal())
	if err != nil {
		return err
	}
	if !held.listsTables() {
		f.Add(schema.Unreadable, "the tables of "+c.Journal())
	}

	others, err := c.otherTables(ctx, c.db)
	f.Report(schema.Finding{
		Category: schema.Blocker, Subject: "other tables in " + c.Journal(), Page: journalPage,
		Consequence: "Concordat needs that database for itself, and drops it when it is removed",
		Fix:         "move these tables elsewhere",
	}, others)
	return err
}

func (c checker) checkSettings(ctx context.Context, f *schema.Findings) error {
	variables, err := pairs(ctx, c.db, "SHOW GLOBAL VARIABLES")
	if err == nil {
		*f = append(*f, c.CheckSettings(variables)...)
	}
	return err
}

// CheckSettings checks the server's global variables. An agent does not start if a finding is a Blocker.
func (s Server) CheckSettings(v map[string]string) (f schema.Findings) {
	check := func(ok bool, category schema.Category, variable, consequence, fix string) {
		f.Check(ok, cmp.Or(v[variable], "does not exist"), schema.Finding{
			Category: category, Subject: variable, Consequence: consequence, Fix: fix, Page: schema.Manual("operate/databases.md#server-requirements"),
		})
	}
	flush := v["innodb_flush_log_at_trx_commit"]
	hasBinaryLog := isOn(v["log_bin"])
	isReadOnly := isOn(v["read_only"]) || isOn(v["super_read_only"]) || isOn(v["innodb_read_only"])

	if !s.MariaDB {
		checkMySQLVersion(v["version"], &f)
	}

	check(!isOn(v["wsrep_on"]), schema.Blocker, "wsrep_on", "the server is a Galera node, where XA is not allowed", "use a server without Galera")
	check(!isReadOnly, schema.Blocker, "read_only", "the server is read-only, as a replica is", "use the DSN of the primary")
	check(flush == "1", schema.Blocker, "innodb_flush_log_at_trx_commit",
		"it is "+flush+", so a machine crash may lose prepared branches", "SET GLOBAL innodb_flush_log_at_trx_commit = 1")

	if hasBinaryLog {
		checkSyncBinlog(v["sync_binlog"], &f)
		check(v["binlog_format"] != "STATEMENT", schema.Blocker, "binlog_format",
			"it is STATEMENT, so the agent cannot write under READ COMMITTED", "SET GLOBAL binlog_format = ROW")
	}

	if s.MariaDB {
		check(!hasBinaryLog || !isOn(v["binlog_alter_two_phase"]), schema.WrongData, "binlog_alter_two_phase",
			"it is ON, so a replica runs ALTER TABLE beside later branches, and can lose their commits", "SET GLOBAL binlog_alter_two_phase = OFF")
		return f
	}

	check(isOn(v["xa_detach_on_prepare"]), schema.Refused, "xa_detach_on_prepare",
		"it is OFF, so only users with SESSION_VARIABLES_ADMIN can take part in interactive transactions, and submitted ones settle slowly",
		"SET PERSIST xa_detach_on_prepare = ON")
	if s.atLeast(9) {
		listsSessions := isOn(v["performance_schema"]) && v["performance_schema_max_thread_instances"] == "-1"
		check(listsSessions, schema.Other, "performance_schema",
			"it is off or limited, so while any statement has an emoji, a drain fails and the agent cannot end expired branches",
			"turn it on, and leave performance_schema_max_thread_instances at its default")
	}
	return f
}

func checkMySQLVersion(version string, f *schema.Findings) {
	s, _ := ParseVersion(version) // an unreadable version counts as too old
	switch {
	case !s.atLeast(8, 0, 30):
		schema.RefuseVersion(f, "MySQL "+version+" can lose prepared branches in a crash, as can all releases before 8.0.30",
			fmt.Sprintf("upgrade to the latest release of a tested series (%s)", schema.MySQL))
	case s.atLeast(9) && !s.atLeast(9, 7):
		schema.MySQL.WarnIfUntested(f, s.Series(), version, "XA RECOVER, which the agent runs, has crashed MySQL 9.6.0 under load")
	default:
		schema.MySQL.WarnIfUntested(f, s.Series(), version, "its XA may have unknown bugs")
	}
}

func isOn(value string) bool { return value == "ON" || value == "1" }

// unreadableIfDenied turns the error of a missing privilege into a finding, and returns any other.
func unreadableIfDenied(err error, f *schema.Findings, what string) error {
	if !isDenied(err) {
		return err
	}
	f.Add(schema.Unreadable, what)
	return nil
}

func isDenied(err error) bool {
	return slices.Contains([]uint16{errDatabaseDenied, errTableDenied, errColumnDenied, errPrivilegeNeeded}, errorNumber(err))
}

package schema_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// locking returns a statement that creates code with the finding session-locks, and that code's name in a report.
func (d *database) locking(name string) (create, object string) {
	if d.isPostgres {
		return function(name, "PERFORM pg_advisory_lock(1)"), "function public." + name + "()"
	}
	return procedure(name, "DO RELEASE_LOCK('a')"), "procedure " + name
}

// named returns the objects of the findings that have a name and a category.
func named(findings schema.Findings, name string, category schema.Category) string {
	var objects []string
	for _, f := range findings.In(category) {
		if f.Name == name {
			objects = append(objects, f.Objects...)
		}
	}
	return strings.Join(objects, ", ")
}

// awaitHazards waits until the agent reports exactly these hazards. PostgreSQL counts changes of its catalog late.
func (d *database) awaitHazards(a agent, want string) {
	d.Helper()
	eventually.NoError(d, func() error {
		if d.isPostgres { // a session reports its counters when it ends a transaction, at most once a second
			d.do(d.root, "SELECT 1")
		}
		got, err := a.(sqldb.HazardFinder).FindHazards(d.Context())
		if err == nil && got != d.expand(want) {
			err = errors.New("the agent reports: " + got)
		}
		return err
	})
}

// A later setup must still be able to reopen the database.
func TestFirstSetupNeedsItsScanOfTheCode(t *testing.T) {
	d := newPostgres(t)
	const lock = "BEGIN; LOCK pg_foreign_server"

	d.do(d.root, lock)
	d.mentions(d.plan().Err(), "a first setup must check")
	d.do(d.root, "ROLLBACK")
	must(d, d.setup())

	d.do(d.root, lock)
	must(d, d.plan().Err())
	d.do(d.root, "ROLLBACK")
}

func TestFirstSetupNeedsAnAcceptance(t *testing.T) {
	onBoth(t, func(d *database) {
		create, first := d.locking("first")
		d.do(d.root, create, either(d, "CREATE UNLOGGED TABLE cache (n int)", "CREATE TABLE article (a TEXT, FULLTEXT (a))")) // the second stays a warning

		err := d.setup()
		refusal, isRefusal := errors.AsType[*schema.UnacceptedFindings](err)
		if !isRefusal || !slices.Equal(refusal.Names(), []string{schema.SessionLocks}) {
			d.Fatalf("got %v", err)
		}
		d.mentions(err, "nothing was changed", first, "--accept session-locks")

		d.options.Accept = []string{schema.ComputedSettings}
		d.mentions(d.setup(), first)
		d.options.Accept = []string{"session_locks"}
		d.mentions(d.setup(), `"session_locks" is not one of`, "session-locks")

		d.options.Accept = []string{schema.SessionLocks}
		a := d.setUpAndServe()
		d.awaitHazards(a, "")

		// The acceptance survives a later setup, and covers no new object. That setup succeeds anyway.
		create, second := d.locking("second")
		d.do(d.root, create)
		d.options.Accept = nil
		d.mentions(d.plan().Warnings, second, "unsafe_database")
		must(d, d.setup())

		findings := d.checkAs(d.adminUser)
		if accepted, open := named(findings, schema.SessionLocks, schema.Accepted), named(findings, schema.SessionLocks, schema.WrongData); accepted != first || open != second {
			d.Errorf("accepted: %q; not accepted: %q", accepted, open)
		}
		d.awaitHazards(a, either(d, "session-level advisory locks", "RELEASE_LOCK")+" ("+second+")")
		d.commit(a, d.prepare()) // a finding does not close the database

		d.options.Accept = []string{schema.SessionLocks}
		must(d, d.setup())
		d.awaitHazards(a, "")
	})
}

func TestDevelopmentSetupOnlyWarns(t *testing.T) {
	onBoth(t, func(d *database) {
		create, object := d.locking("first")
		d.do(d.root, create)
		d.options.WarnsOfUnaccepted = true
		d.mentions(d.plan().Warnings, object)
		must(d, d.setup())

		if accepted := named(d.checkAs(d.adminUser), schema.SessionLocks, schema.Accepted); accepted != "" {
			d.Errorf("the setup has accepted %s", accepted)
		}
	})
}

// An application must not be able to accept a finding, because that disables a protection.
func TestApplicationsCannotChangeFindings(t *testing.T) {
	onBoth(t, func(d *database) {
		must(d, d.setup())
		statements := either(d,
			[]string{"INSERT INTO $.acceptance VALUES ('a', 'b')", "CALL $.note_code('{}', true)"},
			[]string{"INSERT INTO $.finding VALUES ('a', 'b', true)", "DELETE FROM $.allowed"})
		for _, statement := range statements {
			d.mentions(d.try(d.app, statement), either(d, "42501", "1142"))
		}
	})
}

func TestAgentNoticesAMigrationOfPostgreSQL(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	d.awaitHazards(a, "")
	d.want(d.root, "SELECT concordat.lists_settings()", "false")

	create, object := d.locking("later")
	d.do(d.root, "BEGIN", create, function("log_in", "PERFORM set_config('app.tenant', 'a', true)"), function("tolerant", "DELETE FROM item; EXCEPTION WHEN OTHERS THEN NULL"), "COMMIT")
	d.awaitHazards(a, "session-level advisory locks ("+object+")")
	d.want(d.root, "SELECT concat_ws(' ', concordat.lists_settings(), name, scope) FROM concordat.setting", "t app.tenant")

	d.do(d.root, "DROP FUNCTION later, tolerant")
	d.awaitHazards(a, "")
}

// A scan prints this policy, and so would wait for the lock and fail.
func TestAgentDoesNotScanAnUnchangedCatalog(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root, "CREATE POLICY own ON item USING (n::text = current_setting('app.tenant'))")
	a := d.setUpAndServe().(sqldb.HazardFinder)

	eventually.NoError(d, func() error { // until the server has counted the changes above
		_, err := a.FindHazards(d.Context())
		d.do(d.root, "BEGIN", "LOCK item")
		defer d.do(d.root, "ROLLBACK")
		_, again := a.FindHazards(d.Context())
		return errors.Join(err, again)
	})
}

func TestAgentNoticesANontransactionalTable(t *testing.T) {
	d := newMySQL(t)
	a := d.setUpAndServe()
	d.do(d.root, "CREATE TABLE log (n int)")
	d.awaitHazards(a, "")

	d.do(d.root, "ALTER TABLE log ENGINE=MyISAM")
	d.awaitHazards(a, "nontransactional tables (log (MyISAM))")
	d.do(d.root, "DROP TABLE log")
	d.awaitHazards(a, "")
}

func TestAgentNoticesLoweredDurability(t *testing.T) {
	onBoth(t, func(d *database) {
		set := func(isDurable bool) {
			if d.isPostgres {
				d.do(d.root, "ALTER SYSTEM SET full_page_writes = "+map[bool]string{true: "on", false: "off"}[isDurable], "SELECT pg_reload_conf()")
			} else {
				d.do(d.root, "SET GLOBAL innodb_flush_log_at_trx_commit = "+map[bool]string{true: "1", false: "2"}[isDurable])
			}
		}
		a := d.setUpAndServe()
		d.awaitHazards(a, "")

		defer func() { set(true); d.awaitHazards(a, "") }()
		set(false)
		d.awaitHazards(a, either(d, "fsync and full_page_writes (full_page_writes = off)", "durability (innodb_flush_log_at_trx_commit = 2)"))

		if d.isPostgres { // some storage does not need the setting
			must(d, d.setup())
			d.awaitHazards(a, "")
		}
	})
}

func TestAcceptanceCoversOneValueOfSyncBinlog(t *testing.T) {
	useOwnServer(t, "--log-bin", "--sync-binlog=100")
	d := newMySQL(t)
	d.mentions(d.setup(), "sync_binlog = 100", "--accept sync-binlog")

	d.options.Accept = []string{schema.SyncBinlog}
	a := d.setUpAndServe()
	d.awaitHazards(a, "")
	d.do(d.root, "SET GLOBAL sync_binlog = 0")
	d.awaitHazards(a, "sync_binlog (sync_binlog = 0)")
}

func TestCodeThatRecognizesItsTransaction(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root,
		"SET check_function_bodies = off", "ALTER TABLE item ADD xact xid8 DEFAULT pg_current_xact_id()",
		function("audit", "INSERT INTO log VALUES (txid_current(), now())"),
		function("stamp", "IF a = 1 THEN NEW.xact = pg_current_xact_id(); END IF; UPDATE item SET xact = pg_current_xact_id() WHERE n = 1"),
		function("has_written", "IF pg_current_xact_id_if_assigned() IS NULL THEN RETURN; END IF"),
		function("upsert", "INSERT INTO item VALUES (1) ON CONFLICT DO NOTHING; PERFORM xmin FROM item; -- txid_current()\n NULL"),
		function("expire", "UPDATE item SET touched = now() WHERE due < now() AND day = now()::date AND touched < now() - interval '1 h'"),

		function("by_time", "UPDATE item SET touched = now() WHERE n = 1 AND touched <> now()"),
		function("by_order", "UPDATE item SET touched = current_timestamp WHERE touched < current_timestamp"),
		function("by_column", "PERFORM FROM log WHERE log.xact = pg_catalog.txid_current() AND n = 1"),
		function("by_key", "INSERT INTO batch VALUES (pg_current_xact_id()) ON CONFLICT DO NOTHING"),
		function("by_xmin", "own := txid_current() % 4294967296; PERFORM FROM item WHERE xmin::text = own::text"),
		function("reversed", "IF txid_current()::text IS DISTINCT FROM seen THEN RETURN; END IF"))

	d.wantFinding(d.checkAs(d.name), "code that recognizes its own transaction", schema.WrongData,
		"function public.by_column(), function public.by_key(), function public.by_order(), function public.by_time(), function public.by_xmin(), function public.reversed()")
}

// Other roles choose these names. A line break could pass for the command that setup offers to paste.
func TestRefusalsShowNamesAsText(t *testing.T) {
	for name, want := range map[string]string{
		"a\n  echo b\x1b[8m": `a\n  echo b\x1b[8m`,
		"می\u200cرود \\ é'":  "می\u200cرود \\ é'",
	} {
		d := newPostgres(t)
		d.do(d.app, `CREATE FUNCTION "`+name+`"() RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_lock(1)'`)
		d.options.AppUsers = append(d.options.AppUsers, "role "+name)

		plan := d.plan()
		d.mentions(plan.Findings.Unaccepted()[0], want) // as dev logs it
		d.mentions(plan.Err(), `function public."`+want+`"()`, `"role `+want+`" does not exist`)
		d.mentions(&schema.UnnamedApplications{Roles: []string{name}}, want)
	}
}

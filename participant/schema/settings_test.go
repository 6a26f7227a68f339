package schema_test

import (
	"fmt"
	"strings"
	"testing"
)

const listedSettings = "SELECT concat_ws('=', name, scope) FROM concordat.setting ORDER BY 1"

func function(name, body string) string {
	return "CREATE FUNCTION " + name + "() RETURNS void LANGUAGE plpgsql AS $$ BEGIN " + body + "; END $$"
}

// Setup lists the names that it finds in the source, but takes no scope from there.
func TestSetupFindsSettings(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root,
		function("local_role", "SET LOCAL ROLE clerk; SET LOCAL TIME ZONE 'UTC'"),
		function("use_tenant", "EXECUTE format('SET search_path TO %I', 'a')"),
		function("log_in", "PERFORM set_config('App.Login', coalesce(a, false), true)"),
		function("both_scopes", "SET LOCAL app.mixed = 1; PERFORM set_config('app.mixed', '1', false)"),
		function("computed", "PERFORM set_config('app.' || 'admin', 'yes', true)"),
		function("freeze_session", "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY"),
		function("harmless", "-- Set local work_mem here.\nUPDATE t SET datestyle = 1; SET LOCAL transaction_read_only = on; SET dynamic_library_path = ''"),
		"CREATE VIEW visible AS SELECT WHERE current_setting('app.admin', true) = 'yes'",
		"CREATE TABLE owned (owner text DEFAULT current_setting('app.owner'))",
		"CREATE POLICY own ON owned USING (owner = current_setting('app.policy'))")

	warnings := d.plan().Warnings
	d.mentions(warnings, "--setting role=transaction", "--setting timezone=transaction", "--setting search_path=session", "--setting app.login=transaction",
		"setting app.mixed: ", "can have only one scope")

	for range 2 {
		must(d, d.setup())
		d.want(d.root, listedSettings, "app.admin\napp.login\napp.mixed\napp.owner\napp.policy\ndefault_transaction_read_only\nrole\nsearch_path\ntimezone")
	}
}

func TestSetupDeclaresScopes(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root, function("log_in", "SET LOCAL app.login = 1"))
	d.options.Settings = map[string]string{"app.login": "session", "app.other": "session"}
	d.mentions(d.plan().Warnings, "declared with the scope session")
	must(d, d.setup())

	d.options.Settings = map[string]string{"app.login": "transaction"}
	must(d, d.setup())
	d.want(d.root, listedSettings, "app.login=transaction\napp.other=session")

	for name, scope := range map[string]string{"app.login": "local", "a'b": "session", "concordat.branch": "session", "transaction_read_only": "transaction"} {
		d.options.Settings = map[string]string{name: scope}
		d.mentions(d.plan().Err(), "--setting", name)
	}

	// An application must not be able to turn the comparison off for the others.
	d.mentions(d.try(d.connect(d.name), "DELETE FROM concordat.setting"), "permission denied")
}

// A migration may add a setting after the setup.
func TestDoctorFindsNewSettings(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	d.do(d.root, function("log_in", "SET LOCAL app.login = 1"))
	d.mentions(d.finding(a, "setting app.login"), "ADVICE", "do not compare it yet", "database setup", "--setting app.login=transaction")

	must(d, d.setup())
	d.mentions(d.finding(a, "setting app.login"), "ADVICE", "until its scope is declared")

	d.options.Settings = map[string]string{"app.login": "transaction"}
	must(d, d.setup())
	if finding := d.finding(a, "setting app.login"); finding != "" {
		t.Errorf("after the declaration: %s", finding)
	}
}

// Every branch reads every listed setting, and any role may create temporary objects.
func TestSetupLimitsTheSettings(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()

	d.do(d.app,
		function("pg_temp.log_in", "SET LOCAL app.in_function = 1"),
		"CREATE TEMPORARY VIEW visible AS SELECT current_setting('app.in_view')",
		"CREATE TEMPORARY TABLE owned (owner text DEFAULT current_setting('app.in_default'))",
		"CREATE POLICY own ON owned USING (owner = current_setting('app.in_policy'))",
		function("long_name", "SET LOCAL app."+strings.Repeat("a.", 100)+"a = 1"))
	must(d, d.setup())
	d.want(d.root, listedSettings, "")

	var changes []string
	for i := range 501 {
		changes = append(changes, fmt.Sprintf("SET LOCAL flood.n%d = 1", i))
	}
	d.do(d.app, function("flood", strings.Join(changes, "; ")))
	d.mentions(d.setup(), "501 settings", "at most 500", "flood.n")
	d.mentions(d.finding(a, "settings"), "ADVICE", "at most 500")
	d.want(d.root, listedSettings, "")

	d.do(d.app, "DROP FUNCTION flood", function("flood", strings.Join(changes[1:], "; ")))
	must(d, d.setup())
	d.options.Settings = map[string]string{"app.login": "session"}
	d.mentions(d.setup(), "501 settings")
}

// Branches look for advisory locks that no statement shows, until the administrator declares that there are none.
func TestAdvisoryLocksAreDeclared(t *testing.T) {
	const mayLock = "SELECT concordat.code_may_lock()::text"
	d := newPostgres(t)
	a := d.setUpAndServe()
	d.want(d.root, mayLock, "true")

	for _, where := range []string{"statements", ""} { // a later setup keeps the declaration
		d.options.AdvisoryLocks = where
		must(d, d.setup())
		d.want(d.root, mayLock, "false")
	}

	d.do(d.root, function("take", "PERFORM PG_ADVISORY_LOCK(1)"), "CREATE VIEW locking AS SELECT pg_try_advisory_xact_lock(1)")
	d.mentions(d.finding(a, "advisory locks"), "ADVICE", "take()", "locking", "--advisory-locks anywhere")
	d.mentions(d.plan().Warnings, "take()", "locking")

	d.options.AdvisoryLocks = "anywhere"
	must(d, d.setup())
	d.want(d.root, mayLock, "true")

	d.options.AdvisoryLocks = "nowhere"
	d.mentions(d.plan().Err(), "--advisory-locks", "nowhere")
}

package schema_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
)

const listedSettings = "SELECT concat_ws('=', name, scope) FROM concordat.setting ORDER BY 1"

const listsSettings = "SELECT concordat.lists_settings()::text"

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

	d.options.Accept = []string{schema.ComputedSettings}
	warnings := d.plan().Warnings
	d.mentions(warnings, "--setting role=transaction", "--setting timezone=transaction", "--setting search_path=session", "--setting app.login=transaction",
		"setting app.mixed: ", "can have only one scope")

	for range 2 {
		must(d, d.setup())
		d.want(d.root, listedSettings, "app.admin\napp.login\napp.mixed\napp.owner\napp.policy\ndefault_transaction_read_only\nrole\nsearch_path\ntimezone")
	}
}

func TestCommentsNeitherHideNorSuggestSettings(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root,
		function("after_string", "RAISE NOTICE '-- login'; SET LOCAL app.first = 1"),
		function("interrupted", "SET LOCAL -- don't keep it\napp.second = 1"),
		function("promote", "UPDATE users -- all of them\nSET role = 'admin'"))

	must(d, d.setup())
	d.want(d.root, listedSettings, "app.first\napp.second")
}

func TestSetupDeclaresScopes(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root, function("log_in", "SET LOCAL app.login = 1"))
	d.options.Settings = map[string]string{"app.login": "session", "app.other": "session"}
	d.mentions(d.plan().Warnings, "declared with the scope session", "function public.log_in()")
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
	d.mentions(d.finding(a, "setting app.login"), "ADVICE", "function public.log_in()", "do not compare it yet", "database setup", "--setting app.login=transaction")

	must(d, d.setup())
	d.mentions(d.finding(a, "setting app.login"), "ADVICE", "function public.log_in()", "until its scope is declared")

	d.options.Settings = map[string]string{"app.login": "transaction"}
	must(d, d.setup())
	d.findsNothing(a, "setting app.login")
}

func (d *database) findsNothing(a agent, subject string) {
	d.Helper()
	if finding := d.finding(a, subject); finding != "" {
		d.Errorf("doctor finds: %s: %s", subject, finding)
	}
}

// Without a list, only the prepare compares these two.
func TestDoctorNamesCodeThatChangesRoleOrPath(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	d.do(d.root, function("become_clerk", "SET LOCAL ROLE clerk"), "CREATE VIEW enter AS SELECT set_config('search_path', 'a', false)")
	d.mentions(d.finding(a, "setting role"), "ADVICE", "function public.become_clerk()", "only reads", "--setting role=transaction")
	d.mentions(d.finding(a, "setting search_path"), "ADVICE", "view public.enter", "only reads", "--setting search_path=session")

	d.options.Settings = map[string]string{"role": "transaction", "search_path": "session"}
	must(d, d.setup())
	d.findsNothing(a, "setting role")
	d.findsNothing(a, "setting search_path")
	d.want(d.app, listsSettings, "true")
}

func TestComputedSettingsAreNamed(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root,
		function("literal_name", "EXECUTE format('SET LOCAL ROLE %I', a); EXECUTE 'SET search_path = ' || a; PERFORM set_config('app.a', a || b, true)"),
		function("dynamic_update", "EXECUTE 'UPDATE t ' || 'SET ' || a; EXECUTE format('UPDATE t SET %I = 1', a)"))
	a := d.setUpAndServe()
	d.findsNothing(a, "computed settings")

	d.do(d.root,
		function("by_argument", "PERFORM set_config(name, 'yes', true)"),
		function("by_format", "EXECUTE format('SET LOCAL app.%s = 1', name)"),
		function("by_operator", "EXECUTE 'SET ' || name || ' = 1'"),
		"CREATE VIEW by_view AS SELECT set_config('app.' || n, '', true) FROM item")
	const named = "function public.by_argument(), function public.by_format(), function public.by_operator(), view public.by_view: "
	d.mentions(d.finding(a, "computed settings"), "ADVICE", named, "--setting NAME=transaction")
	d.mentions(d.plan().Warnings, named)

	d.options.Settings = map[string]string{"app.computed": "transaction"}
	must(d, d.setup())
	d.want(d.root, listedSettings, "app.a\napp.computed=transaction\nrole\nsearch_path")
}

// Row-level security needs the comparison, although a policy only reads its setting.
func TestAPolicyAloneListsItsSetting(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	d.want(d.app, listsSettings, "false")
	d.commit(a, d.prepare())

	d.do(d.app, "CREATE POLICY own ON item USING (n = current_setting('app.tenant')::int)")
	d.mentions(d.finding(a, "setting app.tenant"), "ADVICE", "policy own on table public.item", "database setup")

	must(d, d.setup())
	d.findsNothing(a, "setting app.tenant")
	d.want(d.app, listsSettings, "true")
	d.prepareFails("YC006")
}

// Rows that are written by hand or by logical replication leave concordat.lists_settings() as it was.
func TestSetupRepairsTheListOfSettings(t *testing.T) {
	const (
		ofFunction = " FROM pg_proc WHERE oid = 'concordat.lists_settings'::regproc"
		access     = "SELECT concat(proowner::regrole, proacl)" + ofFunction
		rowVersion = "SELECT xmin::text" + ofFunction
	)

	for _, administrator := range []string{"superuser", "owner of the database"} {
		t.Run(administrator, func(t *testing.T) {
			d := newPostgres(t)
			if administrator != "superuser" {
				d.adminUser = d.name
				d.options.AgentUser = d.name
			}
			a := d.setUpAndServe()
			accessBefore := d.text(d.root, access)

			repair := func(change, problem, answer string) {
				d.do(d.root, change)
				d.mentions(d.finding(a, "list of settings"), "BROKEN", problem, "database setup")

				must(d, d.setup())
				d.findsNothing(a, "list of settings")
				d.want(d.app, listsSettings, answer)

				version := d.text(d.root, rowVersion)
				must(d, d.setup())
				d.want(d.root, rowVersion, version)
			}
			repair("INSERT INTO concordat.setting VALUES ('app.tenant', 'session')", "has rows", "true")
			repair("DELETE FROM concordat.setting", "is empty", "false")
			d.want(d.root, access, accessBefore)
			repair("DROP FUNCTION concordat.lists_settings", "is empty", "false")
		})
	}
}

// The table may change between --print-sql and the run of its script.
func TestScriptReadsTheListWhenItRuns(t *testing.T) {
	d := newPostgres(t)
	must(d, d.setup())
	script := d.plan().Script

	d.options.Settings = map[string]string{"app.tenant": "session"}
	must(d, d.setup())
	d.do(d.root, script)
	d.want(d.app, listsSettings, "true")

	script = d.plan().Script
	d.do(d.root, "DELETE FROM concordat.setting", script)
	d.want(d.app, listsSettings, "false")
}

func TestDeclarationBesideALockedTable(t *testing.T) {
	d := newPostgres(t)
	must(d, d.setup())
	d.do(d.app, "CREATE VIEW visible AS SELECT FROM item WHERE current_setting('app.admin') = 'yes'", "BEGIN", "LOCK TABLE visible")
	d.options.Settings = map[string]string{"app.tenant": "session"}
	d.mentions(d.plan().Warnings, "a table is locked", "repeat this command")
	must(d, d.setup())
	d.want(d.root, listedSettings, "app.tenant=session")
	d.want(d.root, listsSettings, "true")

	d.do(d.app, "ROLLBACK")
	must(d, d.setup())
	d.want(d.root, listedSettings, "app.admin\napp.tenant=session")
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
	d.want(d.root, listsSettings, "false")

	d.do(d.app, "DROP FUNCTION flood", function("flood", strings.Join(changes[1:], "; ")))
	must(d, d.setup())
	d.options.Settings = map[string]string{"app.login": "session"}
	d.mentions(d.setup(), "501 settings")
}

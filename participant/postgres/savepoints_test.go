package postgres

import "testing"

func TestCommitInsideABranchIsRefused(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)

	for _, text := range []string{
		"COMMIT",
		"END",
		"COMMIT AND CHAIN",
		"BEGIN; " + sqlAdd("k") + "; COMMIT; " + sqlAdd("k"),
		"SAVEPOINT a; ROLLBACK TO a; COMMIT",
		"RESET ALL; COMMIT",
		"CALL concordat.end_read_only_branch(); COMMIT",
	} {
		a.begin("k").fails(text, "YC003")
		b.mustCount("k", 0)
	}
	a.begin("k").fails("PREPARE TRANSACTION 'own'", "0A000")
}

func TestBranchThatOnlyReadKeepsSessionSettings(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)

	a.do("SET search_path = tenant", "BEGIN", sqlBegin(newRun(), false), "SET search_path = public")
	a.do("CALL concordat.end_read_only_branch()", "COMMIT")
	a.want("SHOW search_path", "public")
}

func TestSavepointHasWritten(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)

	a.do("BEGIN", sqlBegin(newRun(), false))
	for _, step := range []struct{ sql, written string }{
		{"SAVEPOINT a; SELECT * FROM counts", "false"},
		{"SAVEPOINT nested; " + sqlAdd("k") + "; RELEASE nested", "true"},
		{"RELEASE a; SAVEPOINT b; SELECT * FROM counts", "false"},
		{"SELECT * FROM counts FOR UPDATE", "true"},
		{"ROLLBACK TO b", "false"},
	} {
		a.do(step.sql)
		a.want("SELECT concordat.savepoint_has_written()::text -- after "+step.sql, step.written)
	}
}

func TestLocalSettingsEndWithTheirSavepoint(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, role := b.newApp(true)
	const show = "SELECT concat_ws('/', current_setting('role'), current_setting('app.tenant'), current_setting('app.kept'))"
	const save = "CALL concordat.save_settings('role app.tenant app.kept', '')"

	a.begin("k").do("SAVEPOINT a", save, "SET LOCAL ROLE "+role, "SET LOCAL app.tenant = 'first'", save, "SET LOCAL app.tenant = 'it''s'")
	a.do("CALL concordat.save_settings('', 'app.kept')", "SET app.kept = 'yes'", "RELEASE a")
	state := a.text("SELECT concordat.restore_settings()")
	a.want(show, "none//yes")

	a.do("CALL concordat.resume_settings('" + state + "')")
	a.want(show, role+"/it's/yes")
	a.do("SELECT concordat.restore_settings()")
	a.want(show, "none//yes")

	mustDecide(t, s, commitOf(a.prepare()), done)
	a.want(show, "none//yes")
}

// In a held branch, each call after the first leaves a savepoint open.
func TestSavepointHasWrittenAtADepth(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)

	a.do("BEGIN", sqlBegin(newRun(), false))
	for _, step := range []struct{ sql, written string }{
		{"SELECT * FROM counts", "ffff"},
		{sqlAdd("k"), "tfff"},
		{"SAVEPOINT call_2; SAVEPOINT tx; SELECT * FROM counts", "tfff"},
		{sqlAdd("k"), "tttf"},
		{"RELEASE tx; SAVEPOINT call_3; SAVEPOINT tx", "ttff"},
		{sqlAdd("k"), "tttt"},
		{"ROLLBACK TO call_3", "ttff"},
	} {
		a.do(step.sql)
		a.want("SELECT string_agg(concat(concordat.savepoint_has_written(depth)), '') FROM generate_series(0, 3) depth -- after "+step.sql, step.written)
	}
}

// The next call of a held branch may be for another tenant.
func TestEndCallRestoresSettingsOfBothScopes(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, role := b.newApp(true)
	const show = "SELECT concat_ws('/', current_setting('role'), current_setting('app.pooled'), current_setting('app.unset'), current_setting('app.local'))"

	a.do("SET app.pooled = 'initial'")
	a.begin("k")
	for range 2 {
		a.do("SAVEPOINT call", "CALL concordat.save_settings('app.pooled app.local', '')", "SET LOCAL app.pooled = 'a'", "SET LOCAL app.local = 'b'")
		a.do("CALL concordat.save_settings('', 'role app.pooled app.unset')", "SET ROLE "+role, "SET app.pooled = 'c'", "SET app.unset = 'd'")
		a.want(show, role+"/c/d/b")
		a.do("CALL concordat.end_call()")
		a.want(show, "none/initial//")
	}

	// As after a local transaction, the session keeps what the application has set last. That may be the reset of a tenant.
	a.prepare()
	a.want(show, role+"/c/d/")
}

func TestFunctionTraits(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a := app{t, b.direct()}
	a.do("CREATE POLICY p ON counts USING (key = current_setting('app.policy'))")
	a.do("CREATE FUNCTION caller() RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM public.f (); END'")
	a.want("SELECT split_part(concordat.function_traits(), ' ', 1)", "must-prepare:pg_advisory_xact_lock")
	const computed = "local-setting:app.policy local-setting:role local-setting:search_path"

	for body, want := range map[string]string{
		"PERFORM pg_advisory_xact_lock(1)":                             "must-prepare:caller must-prepare:f",
		"PERFORM set_config('app.a', '1', is_local)":                   "session-setting:app.a unknown-scope:caller unknown-scope:f",
		"SET LOCAL app.a = 1; PERFORM set_config('app.a', '1', false)": "local-setting:app.a session-setting:app.a unknown-scope:caller unknown-scope:f",
		"PERFORM 1":                       "",
		"PERFORM pg_try_advisory_lock(1)": "session-lock:caller session-lock:f",
		"PERFORM pg_notify('a', 'b')":     "must-prepare:caller must-prepare:f",
		"NOTIFY jobs":                     "must-prepare:caller must-prepare:f",
		"PERFORM set_config('App.Tenant', coalesce(a, false), true)": "local-setting:app.tenant",
		"PERFORM set_config('app.tenant', lower('A'), false)":        "session-setting:app.tenant",
		"SET ROLE clerk; SET SESSION app.a = 1":                      "session-setting:app.a session-setting:role",
		"UPDATE counts SET n = 1":                                    "",
		"SET LOCAL ROLE clerk; SET LOCAL TIME ZONE 'UTC'":            "local-setting:role local-setting:timezone",
		"EXECUTE format('SET LOCAL app.tenant = %L', 1)":             "local-setting:app.tenant",
		"EXECUTE format('SET LOCAL app.%I = 1', 'a')":                computed,
		"PERFORM set_config('app.' || 'a', '1', true)":               computed,
	} {
		a.do("CREATE OR REPLACE FUNCTION f() RETURNS void LANGUAGE plpgsql AS $$ BEGIN " + body + "; END $$")
		a.want("SELECT trim(regexp_replace(concordat.function_traits(), ' ?must-prepare:pg_\\w+', '', 'g')) -- "+body, want)
	}
}

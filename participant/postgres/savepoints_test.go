package postgres

import (
	"fmt"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
)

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
	a.do("SET app.kept = 'yes'", "CALL concordat.keep_settings('app.kept')", "RELEASE a")
	state := a.text("SELECT concordat.suspend_settings()")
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

func TestSharedReadsHaveWritten(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	const read = "SELECT * FROM counts"
	write := sqlAdd("k")

	for _, c := range []struct {
		before string
		depth  int
	}{
		{read, 0},
		{write, 0},
		{write + "; CALL concordat.begin_shared_reads(0)", 0},
		{"SAVEPOINT a; " + write + "; ROLLBACK TO a; RELEASE a", 0},
		{"SAVEPOINT call_1; " + write + "; CALL concordat.begin_shared_reads(1); " + write + "; SAVEPOINT call_2", 2},
		{"SAVEPOINT call_1; " + write + "; SAVEPOINT call_2; " + write, 2},
	} {
		for shared, want := range map[string]string{read: "false", write: "true"} {
			a.do("BEGIN", sqlBegin(newRun(), false), c.before)
			callHasWritten := fmt.Sprintf("SELECT concordat.savepoint_has_written(%d)::text", c.depth)
			before := a.text(callHasWritten)

			a.do(fmt.Sprintf("CALL concordat.begin_shared_reads(%d)", c.depth), "SAVEPOINT tx", read, shared)
			a.do("ROLLBACK TO tx", "RELEASE tx")
			a.want(fmt.Sprintf("SELECT concordat.shared_reads_have_written(%d)::text -- %s after %s", c.depth, shared, c.before), want)
			if want == "false" {
				a.want(callHasWritten, before)
			}
			a.do("ROLLBACK")
		}
	}

	// A read-only transaction can have an id, but cannot insert a row.
	a.do("BEGIN READ ONLY", sqlBegin(newRun(), false), "SELECT pg_current_xact_id()", "CALL concordat.begin_shared_reads(0)")
	a.want("SELECT concordat.shared_reads_have_written(0)::text", "false")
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
		a.do("CALL concordat.keep_settings('role app.pooled app.unset')")
		a.want(show, role+"/c/d/b")
		a.do("CALL concordat.end_call()")
		a.want(show, "none/initial//")
	}

	// Only a setting that is compared is restored for the session too. A library knows that it has seen the others change.
	a.prepare()
	a.want(show, "none/c/d/")
}

// hidden changes a setting as a function would: the routines are not told its name.
func hidden(name, value string, local bool) string {
	return fmt.Sprintf("SELECT set_config('%s', '%s', %t)", name, value, local)
}

const (
	sqlRestore = "SELECT concordat.restore_settings()"
	sqlSuspend = "SELECT concordat.suspend_settings()"
)

// list adds rows to the table concordat.setting, and repeats the setup.
func (b *fixture) list(rows string) {
	do(b.t, connect(b.t, server.AdminDSN(b.name)), "INSERT INTO concordat.setting VALUES "+rows)
	must(b.t, server.Setup(within(b.t), b.name, schema.Options{AgentUser: b.name}))
}

// beginListed is begin for a database that lists settings.
func (a app) beginListed(key string) app {
	a.t.Helper()
	a.do("BEGIN", "CALL concordat.remember_settings()", sqlBegin(newRun(), false), sqlAdd(key))
	return a
}

// begin_branch has the answer of lists_settings in its plan, which the setup must invalidate in every session.
func TestBeginRefusesALibraryThatWouldIgnoreListedSettings(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	for range 10 {
		a.begin("k").do("ROLLBACK")
	}

	b.list("('app.tenant', NULL)")
	a.fails("BEGIN; "+sqlBegin(newRun(), false), "YC006", "remember_settings")
	a.beginListed("k").do("ROLLBACK")
	a.fails("BEGIN; "+sqlBegin(newRun(), false), "YC006")
}

// Without a list, no routine compares settings before the end of the branch.
func TestHiddenRoleOrPathFailsTheEndOfABranch(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, role := b.newApp(true)
	ends := []func() string{func() string { return sqlMark(a.text(sqlName)) }, func() string { return sqlAllowCommit }}

	for name, value := range map[string]string{"role": role, "search_path": "tenant, public"} {
		for _, end := range ends {
			for _, local := range []bool{true, false} {
				a.begin("k").do(hidden(name, value, local))
				a.fails(end(), "YC005", "--setting "+name+"=")
			}

			a.begin("k").do(hidden(name, value, false), "CALL concordat.keep_settings('"+name+"')")
			a.do(end(), "ROLLBACK")
			a.begin("k").do("CALL concordat.save_settings('"+name+"', '')", hidden(name, value, true), sqlRestore)
			a.do(end(), "ROLLBACK")
		}
	}
}

func TestHiddenChangeNeedsAScope(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, role := b.newApp(true)
	b.list("('app.listed', NULL), ('app.disputed', 'session'), ('app.disputed', 'transaction')")

	for name, value := range map[string]string{"role": role, "search_path": "tenant", "app.listed": "a", "app.disputed": "a"} {
		for _, local := range []bool{true, false} {
			for _, compare := range []string{sqlRestore, sqlSuspend, "CALL concordat.end_call()", "CALL concordat.save_settings('" + name + "', '')"} {
				a.beginListed("k").fails(hidden(name, value, local)+"; "+compare, "YC005")
			}
		}

		// A change that is rolled back, or that a statement's text explains, needs none.
		a.beginListed("k").do("SAVEPOINT a", hidden(name, value, false), "ROLLBACK TO a", sqlRestore)
		a.do(hidden(name, value, false), "CALL concordat.keep_settings('"+name+"')", sqlRestore, "ROLLBACK")
	}
}

func TestHiddenChangeFollowsItsScope(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	b.list("('search_path', 'transaction'), ('app.tenant', 'session')")
	const show = "SELECT concat_ws('/', current_setting('search_path'), current_setting('app.tenant'))"

	a.do("SET search_path = public", "SET app.tenant = 'pooled'")
	a.beginListed("k").do(hidden("search_path", "a", true))
	state := a.text(sqlSuspend)
	a.want(show, "public/pooled")
	a.want(sqlSuspend, "")

	a.do("CALL concordat.resume_settings('"+state+"')", hidden("app.tenant", "b", false))
	a.want(show, "a/b")
	a.do(sqlRestore)
	a.want(show, "public/b")

	// The value to return to is the session's latest, also if a function and a statement both override it.
	a.do("SET search_path = c", "CALL concordat.keep_settings('search_path')", hidden("search_path", "d", true))
	a.do("CALL concordat.save_settings('search_path', '')", "SET LOCAL search_path = e", sqlRestore)
	a.want(show, "c/b")

	a.fails(hidden("app.tenant", "f", false)+"; "+sqlSuspend, "YC005") // the other transaction would inherit it
}

// Neither the branch's own timeouts nor the defaults of an extension are changes of the application.
func TestEndCallLeavesTheSessionAsItWas(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	b.list("('statement_timeout', 'session'), ('lock_timeout', NULL), ('pg_trgm.similarity_threshold', NULL)")
	do(t, connect(t, server.AdminDSN(b.name)), "CREATE EXTENSION pg_trgm SCHEMA public")

	a.do("SET statement_timeout = '1h'")
	inBranch := a.beginListed("k").text("SHOW statement_timeout")
	for range 2 {
		a.do("SELECT public.similarity('a', 'b')", hidden("statement_timeout", "2h", false), sqlRestore, "CALL concordat.end_call()")
		a.want("SHOW statement_timeout", inBranch)
	}
	a.prepare()
	a.want("SHOW statement_timeout", "1h")
}

// After a statement's SET LOCAL, the routines could not tell whether a function has also changed the session's value.
func TestSettingOfTheSessionIsNotSetLocally(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	b.list("('app.tenant', 'session')")

	a.beginListed("k").do("CALL concordat.save_settings('app.other', 'app.tenant')")
	a.fails("CALL concordat.save_settings('app.tenant', ''); SET LOCAL app.tenant = 'a'; "+hidden("app.tenant", "b", false)+"; "+sqlRestore,
		"YC005", "app.tenant", "only one scope")
}

// A library applies the session's read-only default only if it has seen a statement change it.
func TestHiddenReadOnlyDefaultIsRefused(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	const name = "default_transaction_read_only"
	b.list("('" + name + "', 'session')")

	a.beginListed("k").fails(hidden(name, "on", false)+"; "+sqlRestore, "YC005", "read-only")
	a.beginListed("k").do("SET "+name+" = on", "CALL concordat.keep_settings('"+name+"')", sqlRestore, hidden(name, "off", false), sqlRestore, "ROLLBACK")
}

// Only an administrator may read some settings. One of those in the table must not stop the applications.
func TestUnreadableSettingIsNotCompared(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, role := b.newApp(true)
	admin := app{t, connect(t, server.AdminDSN(b.name))}
	b.list("('data_directory', 'session'), ('app.tenant', 'transaction')")

	// The administrator loses the right in the middle of the branch.
	for _, session := range []app{a, admin} {
		session.beginListed("k").do("SET ROLE "+role, "CALL concordat.keep_settings('role')", hidden("app.tenant", "a", true), sqlRestore)
		session.want("SHOW app.tenant", "")
		session.do("CALL concordat.end_call()", "ROLLBACK")
	}
}

// After a failed prepare, a pooler gives the session to another client. So a lock must be found and released before that.
func TestLockThatIsStillHeldIsReleasedBeforeThePrepare(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	const locks = "SELECT string_agg(objid::text, ' ') FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
	a.do("SELECT pg_advisory_lock(9)") // the caller's own, from before the branch

	for _, lock := range []string{"lock(1)", "lock_shared(1)", "lock(1, 2)", "lock_shared(1, 2)"} {
		take := "SELECT pg_advisory_" + lock
		release := "SELECT pg_advisory_un" + lock
		transfer := func(releases ...string) string {
			exempt := a.begin("k").text("SELECT concordat.exempt_locks()")
			a.do(take, take)
			kept := a.text("SELECT concordat.keep_locks('', '" + exempt + "')")
			a.do(releases...)
			return "CALL concordat.transfer_locks('" + kept + "', '" + exempt + "')"
		}

		a.fails(transfer(), "YC004", "still held")
		a.fails(transfer(release), "YC004", "still held")
		a.want(locks, "9")

		a.do(transfer(release, release), "ROLLBACK")
		a.want(locks, "9")
	}
}

func TestSharedReadsMayChangeNoSetting(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	b.list("('app.listed', NULL), ('app.local', 'transaction'), ('app.session', 'session')")
	a, _ := b.newApp(true)

	for _, name := range []string{"app.listed", "app.local", "app.session", "search_path"} {
		a.beginListed("k").do("SAVEPOINT a", "SELECT 1", "RELEASE a", "CALL concordat.end_shared_reads()")
		a.do("SAVEPOINT a", "SELECT set_config('"+name+"', 'changed', true)", "RELEASE a")
		a.fails("CALL concordat.end_shared_reads()", "YC005")
	}
}

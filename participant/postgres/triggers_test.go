package postgres

import (
	"crypto/rand"
	"fmt"
	"strings"
	"testing"
)

// withTriggers returns an application that owns the schemas public, a and b. The trigger function log records the
// table, the row, the tenant and the search path. other is a role that the application can switch to, and that may not
// use the schema a.
func withTriggers(t *testing.T, definitions ...string) (a app, other string) {
	b, _ := openStore(t, Options{})
	a, role := b.newApp(true)
	other = "other" + strings.ToLower(rand.Text())
	do(t, connect(t, server.AdminDSN(b.name)), fmt.Sprintf(`CREATE ROLE %[2]s; GRANT %[2]s TO %[1]s; GRANT ALL ON SCHEMA public TO %[1]s;
		CREATE SCHEMA a AUTHORIZATION %[1]s; CREATE SCHEMA b AUTHORIZATION %[1]s; GRANT USAGE ON SCHEMA b TO %[2]s`, role, other))

	a.do("SET search_path = public", "ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO "+other, "CREATE TABLE log (seen text)",
		`CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
			INSERT INTO log VALUES (concat_ws(':', TG_TABLE_NAME, NEW.n, current_setting('app.tenant', true), current_setting('search_path')));
			RETURN NULL;
		END $$`)
	a.do(definitions...)
	return a, other
}

// logged defines a table with a constraint trigger that calls log.
func logged(table, trigger, mode string) string {
	return fmt.Sprintf(`CREATE TABLE %[1]s (n int);
		CREATE CONSTRAINT TRIGGER %[2]s AFTER INSERT ON %[1]s DEFERRABLE INITIALLY %[3]s FOR EACH ROW EXECUTE FUNCTION log()`, table, trigger, mode)
}

// asTenant returns what a library sends for a local transaction that begins with SET LOCAL, and commits.
func asTenant(tenant string, statements ...string) string {
	return fmt.Sprintf("SAVEPOINT tx; CALL concordat.save_settings('app.tenant role', ''); SET LOCAL app.tenant = '%s'; %s; RELEASE tx; %s",
		tenant, strings.Join(statements, "; "), sqlRestore)
}

// withTimeout is like asTenant, for a transaction that changes only a timeout.
func withTimeout(statements ...string) string {
	return "CALL concordat.end_earlier_transactions('lock_timeout'); SAVEPOINT tx; CALL concordat.save_settings('lock_timeout', ''); SET LOCAL lock_timeout = '1s'; " +
		strings.Join(statements, "; ") + "; RELEASE tx; " + sqlRestore
}

// tracked is like asTenant, for a transaction whose statements name no setting.
func tracked(statements ...string) string {
	return "SAVEPOINT tx; " + strings.Join(statements, "; ") + "; RELEASE tx; " + sqlRestore
}

const sqlEndEarlier = "CALL concordat.end_earlier_transactions('app.tenant')"

// wantLog checks the rows that log has written since the last check.
func (a app) wantLog(want string) {
	a.t.Helper()
	a.want("WITH seen AS (DELETE FROM log RETURNING seen) SELECT coalesce(string_agg(seen, ' '), '') FROM seen", want)
}

func TestDeferredTriggersKeepTheirOrderAndModes(t *testing.T) {
	t.Parallel()
	a, _ := withTriggers(t, logged("late", `"Late one"`, "DEFERRED"), logged("early", "early", "IMMEDIATE"),
		"CREATE TABLE parent (n int PRIMARY KEY); ALTER TABLE late ADD FOREIGN KEY (n) REFERENCES parent INITIALLY DEFERRED")

	a.begin("k").do(asTenant("x", "SET CONSTRAINTS early DEFERRED", "INSERT INTO late VALUES (1)", "INSERT INTO early VALUES (2)", "INSERT INTO late VALUES (3)"))
	a.wantLog("late:1:x:public early:2:x:public late:3:x:public")

	a.do("INSERT INTO late VALUES (4)", "INSERT INTO early VALUES (5)")
	a.wantLog("early:5::public")

	// The foreign key is still deferred, and still checked.
	a.do(sqlMark(a.text(sqlName)))
	a.fails("PREPARE TRANSACTION 'never'", "23503")
}

func TestDeferredTriggersOfPartitionsAndOfOtherTriggers(t *testing.T) {
	t.Parallel()
	a, _ := withTriggers(t, strings.Replace(logged("whole", "whole", "DEFERRED"), "(n int)", "(n int) PARTITION BY LIST (n)", 1),
		"CREATE TABLE b.part PARTITION OF whole DEFAULT",
		"CREATE FUNCTION forward() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO whole VALUES (NEW.n); RETURN NULL; END $$",
		strings.Replace(logged("source", "source", "DEFERRED"), "log()", "forward()", 1))

	a.begin("k").do(asTenant("x", "INSERT INTO source VALUES (1)"), asTenant("y", "INSERT INTO source VALUES (2)"))
	a.wantLog("part:1:x:public part:2:y:public")

	// TRUNCATE resets the counters that tell whether a table has changed.
	a.do(asTenant("x", "TRUNCATE whole", "INSERT INTO whole VALUES (3)"), asTenant("y", "TRUNCATE whole", "INSERT INTO whole VALUES (4)"))
	a.wantLog("part:3:x:public part:4:y:public")

	a.prepare()
	a.want(`SELECT coalesce(string_agg(DISTINCT relname, ' '), '') FROM pg_locks JOIN pg_class ON oid = relation
		WHERE pid IS NULL AND relkind = 'r' AND relnamespace = 'pg_catalog'::regnamespace AND database = `+sqlThisDatabase, "")
}

// The search skips the copies of a trigger, and must still find whatever follows them.
func TestSearchForDeferrableTriggersSkipsPartitions(t *testing.T) {
	t.Parallel()
	a, _ := withTriggers(t, "CREATE TABLE events (n int) PARTITION BY LIST (n)",
		"DO 'BEGIN FOR i IN 1..200 LOOP EXECUTE format(''CREATE TABLE events_%s PARTITION OF events FOR VALUES IN (%s)'', i, i); END LOOP; END'",
		"CREATE TRIGGER ordinary AFTER INSERT ON events FOR EACH ROW EXECUTE FUNCTION log()",
		"CREATE TABLE keys (n int PRIMARY KEY DEFERRABLE)",
		"CREATE CONSTRAINT TRIGGER immediate AFTER INSERT ON keys FOR EACH ROW EXECUTE FUNCTION log()")
	const rowsRead = "pg_stat_get_xact_tuples_returned('pg_depend_reference_index'::regclass)"

	a.do("BEGIN")
	before := a.text("SELECT " + rowsRead + "::text")
	a.do("SELECT concordat.pending_triggers()")
	a.want("SELECT ("+rowsRead+" - "+before+" BETWEEN 1 AND 20)::text", "true")
	a.want("SELECT concordat.has_deferrable_triggers()::text", "false")

	a.do(logged("late", "late", "DEFERRED"), "INSERT INTO late VALUES (1)")
	a.want("SELECT (concordat.pending_triggers()).names::text", "{public.late}")
}

func TestDeferredTriggersWithOneName(t *testing.T) {
	t.Parallel()
	a, _ := withTriggers(t, logged("one", "twins", "DEFERRED"), logged("two", "twins", "DEFERRED"), logged("a.elsewhere", "twins", "IMMEDIATE"),
		logged("late", "unlike", "DEFERRED"), logged("early", "unlike", "IMMEDIATE"),
		logged("checked", "positive", "DEFERRED"), "CREATE TABLE amounts (n int CONSTRAINT positive CHECK (n > 0))")

	a.begin("k").do(asTenant("x", "INSERT INTO one VALUES (1)"), "INSERT INTO two VALUES (2)", "INSERT INTO a.elsewhere VALUES (3)")
	a.wantLog("one:1:x:public elsewhere:3::public")
	a.do("ROLLBACK")

	for table, name := range map[string]string{"late": "unlike", "checked": "positive"} {
		insert := "INSERT INTO " + table + " VALUES (1)"
		a.begin("k").fails(asTenant("x", insert), "YC005", "public."+name, "different names")

		// The trigger can wait for the end of the branch as long as no setting changes.
		a.begin("k").do(insert, sqlRestore)
		a.wantLog("")
		a.fails("CALL concordat.save_settings('', 'app.tenant')", "YC005", "public."+name)

		a.begin("k").do(insert, "CALL concordat.check_earlier_transactions('app.tenant')")
		a.fails("CALL concordat.save_settings('', 'app.tenant')", "YC005", "public."+name)

		a.begin("k").do("CALL concordat.save_settings('', 'app.tenant')", "SET app.tenant = 'x'", insert)
		a.fails("CALL concordat.end_call()", "YC005", "public."+name)

		a.begin("k").do(insert, sqlRestore, withTimeout(insert), "ROLLBACK")
	}
}

func TestDeferredTriggersInSchemasThatARoleMayNotUse(t *testing.T) {
	t.Parallel()
	a, other := withTriggers(t, logged("a.t", "t", "DEFERRED"), logged("b.t", "t", "DEFERRED"), "CREATE VIEW door AS TABLE a.t")
	asOther := "SET LOCAL ROLE " + other

	a.begin("k").do(asTenant("x", "INSERT INTO a.t VALUES (1)"), asTenant("y", asOther, "INSERT INTO b.t VALUES (2)"))
	a.wantLog("t:1:x:public t:2:y:public")

	a.fails(asTenant("y", asOther, "INSERT INTO door VALUES (3)"), "YC005", "a.t", "GRANT USAGE ON SCHEMA a TO "+other)
}

// The trigger of a transaction that has committed must not see the tenant of a later one.
func TestDeferredTriggersOfEarlierTransactions(t *testing.T) {
	t.Parallel()
	a, _ := withTriggers(t, logged("late", "late", "DEFERRED"))
	const insert, check = "INSERT INTO late VALUES (1)", "CALL concordat.check_earlier_transactions('app.tenant')"

	a.begin("k").do(insert, "CALL concordat.check_earlier_transactions('lock_timeout')")
	a.fails(check, "YC005", "public.late may still have to run")

	a.begin("k").do(insert, sqlEndEarlier)
	a.wantLog("late:1:public")

	// The trigger of an open transaction waits for that one's commit.
	a.do(insert, check, sqlSuspend)
	a.wantLog("")
}

// Without the counters of a table, nothing shows that it is unchanged since its triggers last ran.
func TestDeferredTriggersWithoutTrackCounts(t *testing.T) {
	t.Parallel()
	owner, _ := withTriggers(t, logged("late", "late", "DEFERRED"))
	a := app{t, connect(t, server.AdminDSN(owner.text("SELECT current_database()")))}
	a.do("SET search_path = public", "SET track_counts = off")

	a.begin("k").do(asTenant("x", "INSERT INTO late VALUES (1)"), asTenant("y", "INSERT INTO late VALUES (2)"))
	a.wantLog("late:1:x:public late:2:y:public")
}

// withListedTriggers is withTriggers in a database where functions may change the tenant and the search path for the
// transaction, and app.region for the session.
func withListedTriggers(t *testing.T, definitions ...string) app {
	a, _ := withTriggers(t, definitions...)
	name := a.text("SELECT current_database()")
	(&fixture{t: t, name: name}).list("('app.tenant', 'transaction'), ('search_path', 'transaction'), ('app.region', 'session')")
	a.do("SET app.tenant = ''")
	return a
}

func TestDeferredTriggersWaitWhileNoSettingAffectsThem(t *testing.T) {
	t.Parallel()
	a := withListedTriggers(t, logged("late", "late", "DEFERRED"))
	insert := func(n int) string { return fmt.Sprintf("INSERT INTO late VALUES (%d)", n) }

	a.beginListed("k").do(tracked(insert(1)), withTimeout(insert(2)),
		tracked(hidden("app.tenant", "reader", true), "TABLE late"),
		"SAVEPOINT tx", hidden("app.tenant", "undone", true), insert(0), "ROLLBACK TO tx", "RELEASE tx",
		tracked(hidden("app.tenant", "", true), insert(3)),
		"CALL concordat.end_call()")
	a.wantLog("")

	a.do("CALL concordat.allow_one_phase_commit()", "COMMIT")
	a.wantLog("late:1::public late:2::public late:3::public")
	a.want("SELECT count(*)::text FROM concordat.boundary", "0")
}

func TestWaitingTriggersDoNotSeeAnUnannouncedChange(t *testing.T) {
	t.Parallel()
	a := withListedTriggers(t, logged("late", "late", "DEFERRED"), logged("other", "other", "DEFERRED"),
		"CREATE FUNCTION forward() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO other VALUES (NEW.n); RETURN NULL; END $$",
		strings.Replace(logged("source", "source", "DEFERRED"), "log()", "forward()", 1))
	insert := func(table string, n int) string { return fmt.Sprintf("INSERT INTO %s VALUES (%d)", table, n) }
	tenant := hidden("app.tenant", "x", true)

	a.beginListed("k").do(tracked(insert("late", 1)), tracked(insert("late", 2)), tracked(insert("late", 3), tenant, hidden("search_path", "a, public", true)))
	a.wantLog("late:1::public late:2::public late:3:x:a, public")
	a.want("SHOW search_path", "public")

	// Triggers that the waiting ones queue belong to the earlier transaction too.
	a.do(tracked(insert("source", 4)), tracked(tenant, insert("source", 5)))
	a.wantLog("other:4::public other:5:x:public")

	// A rollback makes them wait again.
	a.do(tracked(insert("late", 6)), "SAVEPOINT call", tracked(tenant, insert("late", 0)), "ROLLBACK TO call", tracked(tenant, insert("late", 7)))
	a.wantLog("late:6::public late:7:x:public")

	// A change for the session affects them even if its own transaction only reads.
	a.do(tracked(insert("late", 8)), tracked(hidden("app.region", "east", false)))
	a.wantLog("late:8::public")
	a.do(tracked(insert("late", 9)), "CALL concordat.end_call()")
	a.wantLog("late:9::public")

	a.do(tracked(insert("late", 10)))
	a.prepare()
}

func TestWaitingTriggersRefuseWhatNoBoundaryCanSeparate(t *testing.T) {
	t.Parallel()
	a := withListedTriggers(t, logged("late", "late", "DEFERRED"))
	const insert, computed = "INSERT INTO late VALUES (1)", "CALL concordat.save_settings('?', '')"

	a.beginListed("k").do(tracked(insert), hidden("app.tenant", "x", true))
	a.fails("SET CONSTRAINTS ALL IMMEDIATE", "YC005", "app.tenant")
	a.beginListed("k").do(tracked(insert), insert, "SET CONSTRAINTS ALL IMMEDIATE")
	a.wantLog("late:1::public late:1::public")
	a.do(tracked(hidden("app.tenant", "x", true), insert), "ROLLBACK")

	a.beginListed("k").do(tracked(insert), hidden("app.tenant", "x", true), insert, "CALL concordat.save_settings('concordat.all_constraints', '')", "SET CONSTRAINTS ALL IMMEDIATE", sqlRestore)
	a.wantLog("late:1::public late:1:x:public")
	a.do("ROLLBACK")
	a.beginListed("k").do(tracked(insert))
	a.fails("CALL concordat.save_settings('app.tenant concordat.named_constraints', '')", "YC005", "app.tenant")

	a.beginListed("k").do(tracked(insert))
	a.fails(computed, "YC005", "computed name")
	a.beginListed("k").do(tracked(insert), "CALL concordat.end_earlier_transactions('?')", computed)
	a.wantLog("late:1::public")
}

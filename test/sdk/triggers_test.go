package sdk

import (
	"fmt"
	"slices"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A ledger has row-level security by tenant, and two deferred triggers. One rejects an entry whose postings do not add
// up to zero. The other logs the tenant, the role and the schema that it has seen.
type ledger struct {
	c    *C
	pool string
	db   *Database
	name string
}

// ledgers returns one ledger in the database that lists settings, and one in the other.
func ledgers(c *C) []ledger { return []ledger{newLedger(c, "a"), newLedger(c, "b")} }

func newLedger(c *C, pool string) ledger {
	l := ledger{c: c, pool: pool, db: map[string]*Database{"a": c.A, "b": c.B}[pool], name: Unique("ledger")}
	l.db.Define(c, fmt.Sprintf(`CREATE TABLE %[1]s (amount int, tenant text DEFAULT current_setting('app.tenant', true));
		ALTER TABLE %[1]s ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
		CREATE POLICY own ON %[1]s USING (tenant IS NOT DISTINCT FROM current_setting('app.tenant', true));
		CREATE TABLE %[1]s_log (id int GENERATED ALWAYS AS IDENTITY, seen text);
		GRANT ALL ON %[1]s, %[1]s_log TO PUBLIC;
		CREATE FUNCTION %[1]s_check() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
			IF (SELECT sum(amount) FROM public.%[1]s) <> 0 THEN RAISE 'the entry does not balance'; END IF;
			RETURN NULL;
		END $$;
		CREATE FUNCTION %[1]s_log() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
			INSERT INTO public.%[1]s_log (seen) VALUES (concat_ws('+', nullif(current_setting('app.tenant', true), ''),
				CASE WHEN current_user <> session_user THEN 'clerk' END, nullif(current_schema(), 'public')));
			RETURN NULL;
		END $$;
		CREATE CONSTRAINT TRIGGER %[1]s_check AFTER INSERT ON %[1]s INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION %[1]s_check();
		CREATE CONSTRAINT TRIGGER %[1]s_log AFTER INSERT ON %[1]s INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.amount > 0) EXECUTE FUNCTION %[1]s_log()`, l.name))
	return l
}

func (l ledger) exec(sql string) Step     { return Exec(l.pool, sql) }
func (l ledger) begin(steps ...Step) Step { return Begin(l.pool, steps...) }

func (l ledger) post(amount int) Step {
	return l.exec(fmt.Sprintf("INSERT INTO %s VALUES (%d)", l.name, amount))
}

// entry is a local transaction that runs the steps, and then posts a balanced entry in two statements.
func (l ledger) entry(first ...Step) Step {
	return l.begin(append(first, l.post(5), l.post(-5))...)
}

// saw checks what the trigger has logged since the last check.
func (l ledger) saw(want ...string) {
	l.c.Helper()
	l.c.Eventually(fmt.Sprintf("the trigger in %s has logged %d rows", l.pool, len(want)), func() bool {
		return len(l.db.Column(l.c, "SELECT seen FROM "+l.name+"_log")) >= len(want)
	})
	got := l.db.Column(l.c, "WITH log AS (DELETE FROM "+l.name+"_log RETURNING *) SELECT seen FROM log ORDER BY id")
	l.c.Check(slices.Equal(got, want), "the trigger in %s has seen %q, want %q", l.pool, got, want)
}

var deferredTriggerCases = []Case{
	{Name: "L6/a deferred trigger checks the rows of its transaction's tenant", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		for _, l := range ledgers(c) {
			alice := setLocalTenant(l.pool, "alice")
			unbalanced := l.begin(alice, l.post(5), l.post(-1))

			c.Request(unbalanced).Fails(Any, "does not balance")
			c.Request(Try(unbalanced), Try(l.entry(alice))).Fails(Any, "does not balance")
			c.Request(l.entry(alice), l.entry(setLocalTenant(l.pool, "bob")), l.entry()).OK()
			l.saw("alice", "bob", "")
		}
	}},
	{Name: "L6/a deferred trigger sees the settings of its transaction's commit", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		for _, l := range ledgers(c) {
			alice := setLocalTenant(l.pool, "alice")
			clerk := l.exec("SET LOCAL ROLE " + clerkRole(l.db))
			computed := Query(l.pool, "SELECT set_config(concat('app.', 'tenant'), 'carol', true)")

			c.Transaction(l.entry(), l.entry(alice, clerk), l.entry(l.exec("SET LOCAL search_path = tenant, public"))).OK()
			l.saw("", "alice+clerk", "tenant")

			c.Transaction(l.begin(l.post(5), clerk, l.post(-5)), l.entry()).OK()
			if l.db.Column(c, "SELECT 1 WHERE current_setting('server_version_num')::int >= 180000") != nil {
				l.saw("", "") // the server runs a trigger as the role that queued it
			} else {
				l.saw("clerk", "")
			}

			c.Transaction(l.entry(), l.entry(computed)).OK()
			l.saw("", "carol")

			c.Transaction(l.entry(), l.entry(alice).With("end", "rollback"), l.begin(alice).With("read_only", true), l.entry(clerk)).OK()
			l.saw("", "clerk")
		}
	}},
	{Name: "L6/a deferred trigger does not see a later SET or RESET of the session", Layer: DatabaseRule, On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		for _, l := range ledgers(c) {
			entry := l.exec("INSERT INTO public." + l.name + " VALUES (5), (-5)")
			c.Request(OnConnection(l.pool,
				entry, l.exec("SET app.tenant = 'alice'"),
				entry, l.exec("SET ROLE "+clerkRole(l.db)),
				entry, l.exec("RESET app.tenant"),
				entry, l.exec("RESET ROLE"))).OK()
			l.saw("", "alice", "alice+clerk", "clerk")

			// Some drivers have a method for the schema.
			c.Request(entry, OnConnection(l.pool, entry).With("schema", "tenant"), entry).OK()
			l.saw("", "tenant", "")
		}
	}},
	{Name: "L6/a deferred trigger sees a listed setting that a function has changed", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		l := newLedger(c, *listing)
		l.db.Define(c, "ALTER TABLE "+l.name+"_log ADD login text DEFAULT current_setting('app.login', true)")
		c.Transaction(l.entry(), l.entry(Query(l.pool, "SELECT log_in('alice')")), l.entry()).OK()

		logins := "SELECT string_agg(coalesce(login, ''), ',' ORDER BY id) FROM " + l.name + "_log HAVING count(*) = 3"
		c.Eventually("only the second trigger has seen the login", func() bool { return strings.Join(l.db.Column(c, logins), "") == ",alice," })
	}},
	{Name: "L6/a change after the start of a transaction fails the run only if an earlier one may have left a trigger", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		for _, l := range ledgers(c) {
			x := c.Row(l.pool)
			late := l.entry(x.Exec(1), setLocalTenant(l.pool, "alice"))

			c.Transaction(x.Exec(1), late).OK()
			l.saw("alice")

			r := c.Transaction(l.entry(), Try(late))
			if l.pool == *listing {
				r.OK()
				l.saw("", "alice")
				x.Is(103)
			} else {
				r.Fails("rollback-only", l.name, "first statement")
				x.Is(102)
			}
		}
	}},
	{Name: "L6/a deferred trigger waits for the end of a request that changes no setting, or only a timeout", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		for _, l := range ledgers(c) {
			// A trigger that ran after either local commit would reject its half of the entry.
			timeout := l.exec("SET LOCAL lock_timeout = '5s'")
			c.Transaction(l.begin(l.post(5)), l.begin(l.post(-5))).OK()
			c.Transaction(l.begin(timeout, l.post(5)), l.begin(timeout, l.post(-5))).OK()
			c.Transaction(l.begin(l.post(5)), l.begin(l.post(-5), timeout)).OK()
			l.saw("", "", "")

			c.Transaction(l.entry(), l.entry(timeout, setLocalTenant(l.pool, "alice"))).OK()
			l.saw("", "alice")

			computed := Query(l.pool, "SELECT set_config('lock_timeout', '5s', true) || set_config(concat('app.', 'tenant'), 'carol', true)")
			c.Transaction(l.entry(timeout), l.entry(computed)).OK()
			l.saw("", "carol")
		}
	}},
	{Name: "L6/SET CONSTRAINTS does not run an earlier transaction's deferred trigger with a later setting", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		l := newLedger(c, *listing)
		late := func(tenant Step, constraints string) Step {
			return l.begin(Query(l.pool, "SELECT 1"), tenant, l.post(5), l.post(-5), l.exec("SET CONSTRAINTS "+constraints+" IMMEDIATE"))
		}
		alice := setLocalTenant(l.pool, "alice")

		c.Transaction(l.entry(), late(alice, "ALL")).OK()
		l.saw("", "alice")
		c.Transaction(l.entry(), Try(late(alice, l.name+"_log"))).Fails("rollback-only", "app.tenant", "first statement")

		c.Transaction(late(alice, l.name+"_log")).OK()
		l.saw("alice")
		c.Transaction(l.entry(), late(l.exec("SET LOCAL lock_timeout = '5s'"), l.name+"_log")).OK()
		l.saw("", "")
	}},
	{Name: "L6/a deferred trigger does not run for a read beside its transaction", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		for _, l := range ledgers(c) {
			reader := separate(l.begin(setLocalTenant(l.pool, "bob"), visibleDocuments(l.pool)))
			c.Transaction(l.begin(setLocalTenant(l.pool, "alice"), l.post(5), reader, l.post(-5))).OK()
			l.saw("alice")
		}
	}},
	{Name: "L5/a conflict in a deferred trigger restarts the transaction", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		tries := Unique("tries")
		c.B.Define(c, "CREATE SEQUENCE "+tries)
		conflict := atCommit(c, "IF nextval('"+tries+"') = 1 THEN RAISE serialization_failure; END IF")

		x := c.Row("b")
		c.Request(Begin("b", setLocalTenant("b", "alice"), conflict), x.Exec(1)).OK()
		x.Is(101)
	}},
	{Name: "L16/a deferred trigger sees its settings in a one-phase commit", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		for _, l := range ledgers(c) {
			alice := setLocalTenant(l.pool, "alice")
			c.Script(InOnePhase(l.begin(alice, l.post(5)))).Fails(Any, "does not balance")
			c.Script(InOnePhase(l.entry(), l.entry(alice))).OK().Phases(1)
			l.saw("", "alice")
		}
	}},
	// Not through PgBouncer, where a setting of the session would stay on a server connection that other cases use.
	{Name: "H3/leaks: a deferred trigger sees the settings of its own call", Layer: DatabaseRule, On: []Engine{Postgres}, Run: func(c *C) {
		for _, l := range ledgers(c) {
			alice := setLocalTenant(l.pool, "alice")
			bob := l.exec("SET app.tenant = 'bob'")

			c.Holding(c.Call(l.entry()), c.Call(l.entry(alice)), c.Call(l.entry(bob)), c.Call(l.entry())).OK()
			l.saw("", "alice", "bob", "")

			// The rollback of the second call makes the trigger of the first pending again.
			c.Holding(c.Call(l.entry()), Try(c.Call(l.entry(alice), Fail(500))), c.Call(l.entry(bob))).OK()
			l.saw("", "bob")

			c.Holding(c.Call(l.begin(bob, l.post(5))), c.Call(l.entry(alice))).Fails(Any, "does not balance").Ran(1)
			c.Holding(c.Call(l.begin(alice, l.post(5)), l.entry())).Fails(Any, "does not balance").Ran(1)
		}
	}},
}

package sdk

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// sendsNothing asserts that a client has told the cluster nothing about its transactions.
func (p *nodeProxy) sendsNothing() {
	p.c.Helper()
	for _, call := range []string{submit, release, check, report} {
		p.c.Check(len(p.sent(call)) == 0, "the caller has sent %s: %v", call, p.sent(call))
	}
}

// atCommit returns a step after which the commit in PostgreSQL's database b runs a statement of PL/pgSQL.
func atCommit(c *C, statement string) Step {
	name := Unique("at_commit")
	c.B.Define(c, fmt.Sprintf(`CREATE TABLE %[1]s (n int);
		CREATE FUNCTION %[1]s() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN %[2]s; RETURN NULL; END $$;
		CREATE CONSTRAINT TRIGGER %[1]s AFTER INSERT ON %[1]s INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION %[1]s()`, name, statement))
	return Exec("b", "INSERT INTO "+name+" VALUES (1)")
}

var onePhaseCases = []Case{
	{Name: "L16/a run with one branch commits without the cluster and without a marker", Run: func(c *C) {
		for _, pool := range []string{"a", "b"} {
			x := c.Row(pool)
			p := proxy(c, nil)
			for _, work := range [][]Step{{x.Add(1)}, {Begin(pool, x.Read(), x.Add(1)), rolledBack(pool, x.Add(10)), x.Read()}, {credit(x, 1)}} {
				committed := c.Event("the callback has run")
				r := c.Script(p.with(InOnePhase(append(work, AfterCommit(c.Then(committed.Set)), AfterRollback(c.Never("a rollback")))...))).OK().Phases(1)
				committed.Wait()

				c.Check(!x.Locked() && c.Prepared(r.ID) == 0, "the branch has not ended")
				markers := strings.Join(x.DB.Markers(c), " ")
				c.Check(r.ID != "" && !strings.Contains(markers, r.ID), "the run %q has left a marker: %s", r.ID, markers)
			}
			x.Is(103)
			p.sendsNothing()
		}
	}},
	{Name: "L16/any other run commits in two phases", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		others := map[string]Step{
			"without the option":     Transaction(x.Add(1)),
			"with a nested option":   Transaction(InOnePhase(x.Add(1))),
			"with a chosen id":       InOnePhase(x.Add(1)).With("id", Unique(IDPrefix)),
			"with two writers":       InOnePhase(x.Add(1), y.Add(1)),
			"with a reader":          InOnePhase(x.Add(1), y.Read()),
			"with a call":            InOnePhase(x.Add(1), c.Call(y.Add(1))),
			"with a call of no work": InOnePhase(x.Add(1), c.Replies(200, "none")),
			"with a payload":         InOnePhase(x.Add(1), Payload(kv, `{"ops": [{"op": "add", "key": "`+Unique("key")+`", "delta": 1}]}`)),
		}
		for what, transaction := range others {
			p := proxy(c, nil)
			c.Script(p.with(transaction)).OK().Phases(2)
			c.Check(len(p.sent(submit)) > 0, "a run %s has sent no Submit", what)
		}
		x.Is(100 + int64(len(others)))
		y.Is(102)

		p := proxy(c, nil)
		c.Script(p.with(InOnePhase(x.Read()))).OK().Phases(2) // there is nothing to commit
		p.sendsNothing()
	}},
	{Name: "L16/a failed call may have left a branch, so its run commits in two phases", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		c.Script(InOnePhase(x.Add(1), Try(unanswered(c, y.Add(1))))).OK().Phases(2)
		x.Is(101)
		y.Becomes(100) // long before the run's timeout, because the cluster knows its end
	}},
	{Name: "L16/a run that has failed commits nothing, even if its error is swallowed", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		once := func(steps ...Step) Result { return c.Script(InOnePhase(steps...).With("max_retries", 0)) }

		once(x.Add(1), Fail(500)).Fails("other", "failed on purpose")
		once(x.Add(1), Op("set_rollback_only")).Fails("rollback-only")
		once(x.Add(1), Try(Transaction(Fail(500)))).Fails("rollback-only")
		once(x.Add(1), Try(Exec("a", x.Update(1)+"; COMMIT"))).Fails("rollback-only")
		x.Becomes(100)

		y := c.Row("a")
		_, unlock := y.Hold()
		defer unlock()
		c.Script(InOnePhase(x.Add(1), Try(y.Exec(1))).With("max_retries", 0).With("timeout", time.Second)).FailsWith(Any, "transaction-timeout")
		unlock()
		x.Becomes(100)

		// An ordinary error undoes only its own statement, as without the option.
		once(x.Exec(1), Try(x.Insert(7))).OK("other").Phases(1)
		x.Is(101)
	}},
	{Name: "L16/a session that was lost in the run commits nothing", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		kill := c.Ask(func(_ int, soFar Report) []Step {
			id, err := strconv.Atoi(soFar.Last())
			c.Must(err)
			c.A.Do(c, fmt.Sprintf(c.Dialect("SELECT pg_terminate_backend(%d)", "KILL %d"), id))
			x.Unlocked()
			return nil
		})
		c.Script(InOnePhase(x.Add(1), session(c, "a"), kill, Try(x.Add(1)), Try(x.Add(1))).With("max_retries", 0)).FailsWith("conflict", "connection-lost")
	}},
	{Name: "L16/a commit that the database refuses is a rollback", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		x := c.Row("b")
		key := Unique("")
		undone := c.Event("the callback has run")
		duplicates := Exec("b", "INSERT INTO deferred VALUES ("+key+"), ("+key+")")

		r := c.Script(InOnePhase(x.Add(1), duplicates, AfterCommit(c.Never("a commit")), AfterRollback(c.Then(undone.Set)))).Fails(Any, "deferred_n_key").Ran(1)
		c.Check(r.Error.Kind != "unknown-outcome", "the database has reported the rollback: %v", r.Message)
		undone.Wait()
	}},
	{Name: "L16/a serialization failure at the commit is retried", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		x := c.Row("b")
		tries := Unique("tries")
		c.B.Define(c, "CREATE SEQUENCE "+tries)

		c.Script(InOnePhase(x.Add(1), atCommit(c, "IF nextval('"+tries+"') = 1 THEN RAISE serialization_failure; END IF"))).OK().Phases(1).Ran(2)
		x.Is(101)
	}},
	{Name: "L16/an error that the server may also send after its commit is an unknown outcome", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		for _, function := range []string{"pg_terminate_backend", "pg_cancel_backend"} {
			interrupt := atCommit(c, "PERFORM "+function+"(pg_backend_pid()), pg_sleep(60)")
			c.Script(InOnePhase(c.Row("b").Add(1), interrupt, AfterRollback(c.Never("a callback")))).FailsWith("unknown-outcome", "unknown-outcome-one-phase").Ran(1)
		}
	}},
	{Name: "L16/a hidden change of role or search_path commits nothing", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		x := c.Row(notListing())
		for name, value := range map[string]string{"search_path": "tenant, public", "role": clerkRole(x.DB)} {
			c.Script(InOnePhase(changeUnseen(name, value, false).With("db", x.PoolName), x.Exec(1))).Fails("rollback-only", "--setting "+name+"=")
		}

		c.Script(InOnePhase(Begin(x.PoolName, Exec(x.PoolName, "SET LOCAL search_path = tenant, public"), x.Exec(1)))).OK().Phases(1)
		x.Is(101)
	}},
	{Name: "L16/what only a prepare refuses commits", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		y := c.Row("b")
		c.Script(InOnePhase(y.Add(1), Query("b", "SELECT announce()"))).OK().Phases(1)
		y.Is(101)
	}},
	{Name: "L16/a session lock of PostgreSQL lasts until the commit, and no longer", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		key := Unique("")
		y := c.Row("b")
		stillTaken := c.Then(func() { c.Check(advisoryLockIsTaken(c, c.B, key), "the lock has ended before the commit") })

		c.Script(InOnePhase(advisory("lock", key), y.Add(1), advisory("unlock", key), stillTaken)).OK().Phases(1)
		sessionLockIsFreed(c, key)
		c.Script(InOnePhase(advisory("lock", key), y.Add(1))).FailsWith("rollback-only", "session-lock")
		sessionLockIsFreed(c, key)
		y.Is(101)
	}},
	{Name: "L16/an error after the commit is logged, and closes the connection", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		c.UseStrict()
		lock := Unique("")
		x := c.Row("strict")
		id := session(c, "strict")

		r := c.Script(InOnePhase(x.Exec(1), Query("strict", "SELECT take_lock("+lock+")"), id)).OK().Phases(1)
		x.Is(101)
		sessionLockIsFreed(c, lock)
		c.Check(c.Script(Outside(id)).OK().Last() != r.Last(), "the connection is back in its pool")
		c.Eventually("the error is logged", func() bool {
			for line := range strings.Lines(c.App.Tail(1 << 20)) {
				if strings.Contains(line, r.ID) && strings.Contains(line, "one phase") {
					return true
				}
			}
			return false
		})
	}},
	{Name: "L16/a lost answer is an unknown outcome, without a retry or a callback", Layer: DatabaseRule, Run: func(c *C) {
		pools, arm := losesNextCommit(c)
		app := c.StartApp(pools)
		y := c.Row("b")
		p := proxy(c, nil)

		transaction := p.with(InOnePhase(y.Add(1), AfterCommit(c.Never("a callback")), AfterRollback(c.Never("a callback")), arm))
		r := c.PostTo(app, "/run", nil, transaction).FailsWith("unknown-outcome", "unknown-outcome-one-phase").Ran(1)
		c.Check(r.Error.Code == "ONE_PHASE", "the error has the reason %q", r.Error.Code)
		y.Becomes(101)

		// The pool has not kept the broken connection.
		c.PostTo(app, "/run", nil, p.with(InOnePhase(y.Add(1)))).OK().Phases(1).Ran(1)
		y.Is(102)
		returnsConnections(c, app)
		p.sendsNothing()
	}},
}

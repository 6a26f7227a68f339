package sdk

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

func init() {
	addCases("python", pythonCases, pythonHoldCases, pythonSessionCases, pythonGuardCases, pythonStreamCases, carryCases, roundTripCases("python"))
}

func firstRunLoses(c *C) Step { return c.InRun(1, c.Replies(409, "failed conflict")) }

// The pool "tenants" reaches database a, in the schema that the application has chosen.
func chooseSchema(schema string) Step { return Op("tenant").With("schema", schema) }

var chosenSchema = Query("tenants", "SELECT concat(current_schema())")

// insertMany inserts accounts with executemany. Each row should have an id and a balance.
func insertMany(rows ...[]int64) Step {
	return Step{"op": "executemany", "db": "a", "sql": "INSERT INTO accounts VALUES (%s, %s)", "rows": rows}
}

var pythonCases = []Case{
	jobQueueCase("Procrastinate", "django+wsgi+requests"),
	tracerCase("Django/a hook sees each statement that shares a round trip", "django+wsgi+requests", Op("traced"), true),
	tracerCase("Django/a statement on a traced cursor has its own round trip", "django+wsgi+requests", Op("traced").With("driver", true), false),
	{Name: "replay/an error of the driver alone undoes nothing", Only: "sqlalchemy-psycopg2+*", BothRoles: true, Run: func(c *C) {
		x, y := c.Row("a"), c.AbsentRow("a")
		tooShort := []int64{0}
		c.Request(Begin("a", x.Add(1), Try(insertMany(tooShort)), x.Add(2))).OK("other")
		c.Request(Try(insertMany([]int64{y.ID, 7}, tooShort))).OK("other")
		x.Is(103)
		y.Is(7)
	}},
	{Name: "replay/the rows before an error in executemany are not lost silently", Only: "sqlalchemy-psycopg2+*", BothRoles: true, Run: func(c *C) {
		row := []int64{c.AbsentRow("a").ID, 7}
		c.Request(Try(insertMany(row, row))).FailsWith("rollback-only", "ignored-error")
		c.Request(Try(Begin("a", insertMany(row, row)))).OK("other")
	}},
	{Name: "replay/postgresql_readonly applies in autocommit mode only if the driver applies it", Only: "sqlalchemy*", On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		writeAt := func(level string) Step {
			return Try(Step{"op": "read_only", "db": "a", "level": level, "sql": x.Update(1)})
		}
		program := []Step{writeAt("AUTOCOMMIT"), writeAt("READ COMMITTED")}

		autocommitResult, balance := "ok", int64(102)
		if strings.Contains(c.Variant, "psycopg2") {
			autocommitResult, balance = "other", 100
		}
		c.Script(program...).OK(autocommitResult, "other")
		c.Request(program...).OK(autocommitResult, "other")
		x.Is(balance)
	}},
	{Name: "Python/a service without a key does not start", On: []Engine{Postgres}, Run: func(c *C) {
		command, env := AppCommand(c, c.Language, c.Variant, c.Pools, FreePort(c), append(c.System.AppSettings(), KeysVariable+"=", "ROUTES_WITHOUT_KEY=1"))
		app := exec.CommandContext(c.Ctx, command[0], command[1:]...)
		app.Dir = c.TempDir()
		app.Env = append(os.Environ(), env...)

		output, err := app.CombinedOutput()
		c.Check(err != nil && strings.Contains(string(output), "set "+KeysVariable), "the application has ended with %v: %s", err, output)
	}},
	{Name: "Python/signals at random moments never contradict the database", Only: "*+requests", On: []Engine{Postgres, MariaDB}, Alone: true, Thorough: true, Run: func(c *C) {
		cancelAtRandom(c, c.StartApp(c.Pools, "WORKERS=1", "THREADS=1")) // only the main thread handles signals
	}},
	{Name: "Python/each use has the tenant that the application has chosen", On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		c.Request(chooseSchema("tenant"), chosenSchema, chooseSchema("public"), chosenSchema).OK("tenant", "public")
	}},
	{Name: "Python/a tenant from before the run applies in it, in outside work, in a retry and afterwards", On: []Engine{Postgres}, Run: func(c *C) {
		run := Transaction(chosenSchema, Op("outside_here", chosenSchema), firstRunLoses(c))
		c.Script(chooseSchema("tenant"), run, chosenSchema).OK("tenant", "tenant", "tenant", "tenant", "tenant")

		rolledBack := Transaction(chosenSchema, Op("outside_here", chosenSchema), Fail(500))
		c.Script(chooseSchema("tenant"), Try(rolledBack), chosenSchema).OK("tenant", "tenant", "other", "tenant")
	}},
	{Name: "Python/two pools for one database are named as the cause of a second call", BothRoles: true, Run: func(c *C) {
		c.UseStrict()
		c.Request(c.Row("a").Add(1), c.Row("strict").Exec(1)).Fails("second-call", "two engines")
	}},
	{Name: "Python/two aliases or engines for one participant are refused with advice that works", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		read := Query("hooked", x.Select())
		advice := []string{"two engines", "concordat.outside()"}
		readAsAdvised := Outside(read)
		if strings.HasPrefix(c.Variant, "django") {
			advice = []string{"'a' and 'hooked'", `{"OUTSIDE": True}`}
			readAsAdvised = Query("replica", x.Select())
		}

		for _, refused := range []Result{c.Request(x.Add(1), Try(read)), c.Holding(c.Call(x.Add(1)), c.Call(Try(read)))} {
			message := refused.Fails("rollback-only", advice...).Fails(Any, "use only one", "does not validate its reads").Ran(1).Error.Message
			c.Check(!strings.Contains(message, "hold option"), "a hold cannot help: %s", message)
		}
		c.Request(x.Add(1), x.Read(), readAsAdvised).OK("101", "100")
		x.Is(101)
	}},
	{Name: "Python/a caught attempt to commit fails the run", On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		c.Transaction(c.Row("a").Add(1), Try(Exec("a", "CREATE TABLE "+Unique("t")+" (n int)"))).FailsWith("rollback-only", "transaction-control")
	}},
	{Name: "Python/a job queue whose trigger notifies is refused with advice", On: []Engine{Postgres, Pgbouncer}, Run: func(c *C) {
		jobs := Unique("jobs")
		c.A.Define(c, fmt.Sprintf(`CREATE TABLE %[1]s (n int);
			CREATE FUNCTION %[1]s_added() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NOTIFY jobs; RETURN NULL; END $$;
			CREATE TRIGGER added AFTER INSERT ON %[1]s EXECUTE FUNCTION %[1]s_added()`, jobs))
		enqueue := Exec("a", "INSERT INTO "+jobs+" VALUES (1)")

		c.Transaction(enqueue).Fails("rollback-only", "job-queues.md")
		c.Transaction(AfterCommit(enqueue)).OK()
		c.Check(len(c.A.Column(c, "SELECT n FROM "+jobs)) == 1, "the advice does not work")
	}},
	{Name: "Python/a connection that takes no part is refused, unless it is outside work", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		bypass := Op("unwrapped").With("sql", x.Update(1))
		c.Request(Try(bypass)).Fails("rollback-only", "concordat.outside()")
		x.Is(100)
		c.Request(Outside(bypass)).OK()
		x.Is(101)
	}},
	{Name: "SQLAlchemy/a write through a driver that takes no part is refused, and a read is not", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		write := Op("unwrapped_driver").With("sql", x.Update(1))
		c.Request(Try(write)).FailsWith("rollback-only", "not-wrapped")
		x.Is(100)
		c.Request(Op("unwrapped_driver").With("sql", "SELECT 1"), Outside(write)).OK()
		x.Is(101)
	}},
	{Name: "SQLAlchemy/a tracer's proxy for the driver's connection takes part", Only: "sqlalchemy+*", On: []Engine{Postgres, MySQL, MariaDB}, Run: func(c *C) {
		x := c.Row("a")
		write := Exec("traced", x.Update(1))
		c.Transaction(write).OK()
		c.Transaction(write, Try(Op("unwrapped_driver").With("sql", x.Update(2)))).FailsWith("rollback-only", "not-wrapped")
		x.Is(101)
	}},
	{Name: "Python/a statement on the driver's own connection is part of the branch", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		direct := x.Exec(1).With("op", "driver")
		c.Request(direct, Fail(500)).Fails("other", "failed on purpose")
		x.Is(100)
		c.Request(direct).OK()
		x.Is(101)
	}},
	{Name: "Python/a statement on the driver's own connection needs a commit only if it does outside a run", Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		c.Script(x.Exec(1).With("op", "driver").With("end", "nothing")).OK()
		c.Transaction(y.Exec(1).With("op", "driver").With("end", "nothing")).OK()
		x.Is(x.Balance())
		y.Is(x.Balance())
	}},
	{Name: "Python/psycopg2's functions in C accept a cursor of the run", Only: "sqlalchemy-psycopg2+*", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		replace := []Step{Exec("a", fmt.Sprint("DELETE FROM accounts WHERE id = ", x.ID)), x.Insert(7).With("op", "psycopg2_helpers")}
		c.Request(append(replace, Fail(500))...).Fails("other", "failed on purpose")
		x.Is(100)
		c.Request(replace...).OK()
		x.Is(7)
	}},
	{Name: "Python/a redirect after a write fails with advice", Run: func(c *C) {
		x := c.Row("a")
		service := c.Listen(func(request *Message) *Message {
			if request.Path != "/orders" {
				return Reply(409, "failed second-call "+c.A.Participants[0])
			}
			response := c.Forward(request)
			response.Status = http.StatusSeeOther
			response.Header.Set("Location", "/orders/7")
			return response
		})
		c.Transaction(Call(service+"/orders", x.Add(1))).Fails("second-call", "allow_redirects=False").Ran(1)
	}},
	{Name: "asyncio/a cancelled statement frees its locks", Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		_, release := y.Hold()
		defer release()
		cancel := Try(c.Then(func() { y.Awaited(1) }), Op("cancel"))
		c.Script(Transaction(x.Add(1), Parallel(y.Exec(1), cancel)).With("client", Client{Nodes: c.System.URLs(), Credentials: c.System.ClientFile}).
			With("timeout", time.Minute).With("deadline", time.Minute)).Fails(Any, "cancelled")
		x.UnlockedWithin(*Free * 2 / 3) // the statement would wait for 15 s
	}},
	{Name: "SQLAlchemy/a session that is older than the run is refused", Run: func(c *C) {
		x := c.Row("a")
		c.Script(Begin("a", x.Read(), Transaction(x.Add(1)))).Fails("rollback-only", "inside the transaction")
	}},
	{Name: "SQLAlchemy/a session that commits after the function commits nothing alone", Run: func(c *C) {
		for _, then := range []string{"", "flush"} {
			for _, change := range []Step{c.Row("a").Add(1), c.AbsentRow("a").Insert(7).With("new", true)} {
				run := Transaction(change.With("op", "change").With("then", then))
				c.Script(Op("shared", Try(run))).OK("rollback-only")
				c.Script(Op("shared", run)).FailsWith("rollback-only", "transaction-left-open")
				c.Script(Begin("a", run)).FailsWith("rollback-only", "connection-shared")
			}
		}
	}},
	{Name: "SQLAlchemy/a session serves the next run, and the work after it", Run: func(c *C) {
		x := c.Row("a")
		increment := x.Add(1).With("op", "change").With("then", "commit")
		c.Script(Op("shared", Transaction(increment, firstRunLoses(c), x.Read()), x.Read())).OK("101", "101")
		c.Script(Op("shared", Transaction(x.Add(1), firstRunLoses(c), increment))).OK()
		x.Is(103)
	}},
	{Name: "SQLAlchemy/an object that a failed run has inserted is not lost in the next", Run: func(c *C) {
		insert := c.AbsentRow("a").Insert(7).With("op", "change").With("new", true).With("then", "commit")
		c.Script(Op("shared", Transaction(insert, firstRunLoses(c)))).FailsWith("rollback-only", "cannot-retry")
		c.Script(Transaction(Op("shared", insert), firstRunLoses(c))).FailsWith("rollback-only", "cannot-retry")
	}},
	{Name: "SQLAlchemy/closing a connection that only read keeps the work of others", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(Op("reader", x.Add(1), Begin("a", x.Add(2))).With("db", "a").With("sql", x.Select())).OK("100")
		x.Is(103)
	}},
	{Name: "SQLAlchemy/an engine that connects to another database within a request is refused", On: []Engine{Postgres, MariaDB, MySQL}, Run: func(c *C) {
		y := c.Row("b")
		toA := Op("route").With("db", "a")
		toB := Op("route").With("db", "b")
		add := Exec("routed", y.Update(1))
		c.Transaction(toB, add, toA, Try(add)).FailsWith("rollback-only", "tenant-changed")
		c.Transaction(toB, add, add).OK()
		y.Is(102)
	}},
	{Name: "SQLAlchemy/closing after reads keeps the calls made meanwhile, and a rollback does not", Run: func(c *C) {
		x, y := c.Rows()
		call := c.Call(y.Add(1))
		for _, reader := range []Step{Op("shared", x.Read(), call), Op("reader", call).With("db", "a").With("sql", x.Select())} {
			c.Transaction(reader.With("end", "close")).OK()
			c.Transaction(reader.With("end", "rollback")).Fails("rollback-only", "rolled back")
			y.Unlocked()
		}
		c.Transaction(Op("shared", x.Add(1), call).With("end", "close")).Fails("rollback-only", "rolled back")
		y.Is(102)
	}},
	{Name: "FastAPI/a dependency that commits after the response is part of the request", Run: func(c *C) {
		x := c.AbsentRow("a")
		c.Transaction(c.Call(x.Insert(7).With("op", "dependency")), c.Then(func() { x.Is(Absent) })).OK()
		x.Is(7)
		c.Transaction(c.Call(x.Insert(8).With("op", "dependency"))).Fails(Any, "status 500")
	}},
	{Name: "FastAPI/a stream does not lose the work of a dependency silently", Run: func(c *C) {
		for _, flush := range []bool{true, false} {
			insert := c.AbsentRow("a").Insert(7).With("op", "dependency").With("flush", flush)
			c.Transaction(c.Call(insert, Op("write").With("n", 1).With("flush", true))).Fails(Any)
		}
	}},
	{Name: "FastAPI/a background task waits for the decision, and cannot fail the request", Run: func(c *C) {
		WaitsForDecision(c, c.Row("a").Read(), func(callback Step) Step { return Op("background_task", callback, Fail(500)) })
	}},
	{Name: "Django/the branch takes over the thread's connection, and gives it back", On: []Engine{Postgres}, Run: func(c *C) {
		c.UseStrict() // its pool has no second connection
		x := c.Row("strict")
		tenant := Query("strict", "SELECT current_setting('app.tenant')")
		run := Transaction(x.Exec(1), tenant, firstRunLoses(c))
		c.Script(Exec("strict", "SET app.tenant = 'alice'"), run, tenant, Exec("strict", "RESET app.tenant")).OK("alice", "1", "alice", "alice", Any)
		x.Is(101)
	}},
	{Name: "Django/a branch goes on when its thread's connections are closed", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(x.Add(1), Op("outside_here", Op("close_all"), x.Read()), x.Add(2), x.Read()).OK("100", "103")
		x.Is(103)
	}},
	{Name: "Django/close_all leaves no connection for a forked process to inherit", On: []Engine{Postgres}, Run: func(c *C) {
		run := Transaction(Query("persistent", "SELECT pg_backend_pid()"))
		r := c.Script(run, run, Op("close_all"), run, Op("close_all")).OK(Any, Any, Any)
		c.Check(r.Results[0] == r.Results[1] && r.Results[1] != r.Results[2], "the sessions: %q", r.Results)
	}},
	{Name: "Django/a session lock around the transaction is kept", On: []Engine{Postgres}, Run: func(c *C) {
		keepsOuterLock(c, c.Script)
	}},
	{Name: "Django/a session with an earlier session lock is not terminated", Layer: DatabaseRule, On: withSessions, Run: func(c *C) {
		keepsLockedSession(c, c.Script)
	}},
	{Name: "Django/a lost session is not retried without a setting that a function has made", On: []Engine{Postgres}, Run: func(c *C) {
		x := c.Row("a")
		losing := func() Step {
			identify, end := endSession(c)
			return Transaction(x.Add(1), c.InRun(1, append(identify, c.Then(func() { end(); x.Unlocked() }), Try(x.Add(10)))...))
		}
		c.Script(changeUnseen(newSetting(c, "session"), "alice", false), losing()).FailsWith(Any, "cannot-retry").Ran(1)
		c.Script(x.Read(), losing()).OK().Ran(2)
		x.Is(101)
	}},
	{Name: "Django/a transaction inside an atomic block is refused at once", Run: func(c *C) {
		x := c.Row("a")
		c.Script(Begin("a", x.Add(1), Transaction(x.Add(1)))).Fails("rollback-only", "non_atomic_requests").Ran(1)
	}},
	{Name: "Django/nothing commits alone after a rollback on the driver's own connection", On: []Engine{Postgres, Pgbouncer}, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(Begin("a", x.Add(1), Op("driver_rollback").With("db", "a"), x.Add(2))).Fails("rollback-only", "through the ORM")
		x.Is(100)
	}},
	{Name: "Django/a durable block is refused, unless it is outside work", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		durable := Begin("a", x.Add(1)).With("durable", true)
		c.Request(Try(durable)).FailsWith("rollback-only", "early-side-effect")
		c.Request(Begin("a", Op("outside_here", durable))).OK()
		x.Is(101)
	}},
	{Name: "Django/a route that defers durable blocks commits and rolls back with its caller", Run: func(c *C) {
		x := c.Row("a")
		call := Call(c.App.URL+"/durable", Begin("a", x.Add(1)).With("durable", true))
		c.Transaction(call, Fail(500)).Fails("other", "failed on purpose")
		x.Is(100)
		c.Transaction(call).OK()
		x.Is(101)
	}},
	{Name: "Django/on_commit keeps the tenant of its request", On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		ran := c.Event("the callback has run")
		check := c.Ask(func(_ int, soFar Report) []Step {
			defer ran.Set()
			c.Check(soFar.Last() == "tenant", "the callback has the schema %q", soFar.Last())
			return nil
		})
		c.Request(chooseSchema("tenant"), chosenSchema, Op("on_commit_here", chosenSchema, check).With("db", "tenants")).OK()
		ran.Wait()
	}},
	{Name: "Django/a callback keeps the language, time zone and URLs of its request", BothRoles: true, Run: func(c *C) {
		ran := c.Event("the callback has run")
		check := c.Ask(func(_ int, soFar Report) []Step {
			defer ran.Set()
			c.Check(soFar.Last() == "de UTC+01:00 /shop/", "the callback has %q", soFar.Last())
			return nil
		})
		c.Request(c.Row("a").Read(), Op("in_german", check).With("db", "a")).OK()
		ran.Wait()
	}},
	{Name: "Django/an inner block that ignores an error loses no write unnoticed", Run: func(c *C) {
		x, taken := c.Row("a"), c.Row("a")
		c.Transaction(Begin("a", x.Add(1), Begin("a", x.Add(2), Try(taken.Insert(7))))).FailsWith("rollback-only", "ignored-error")
		c.Transaction(Begin("a", x.Add(1), Begin("a", Try(taken.Insert(7))))).OK()
		c.Transaction(Begin("a", x.Add(4), Try(taken.Insert(7))).With("end", "rollback")).OK() // with set_rollback
		c.Transaction(Begin("a", x.Add(8), Try(Begin("a", x.Add(16), taken.Insert(7))))).OK()  // as advised
		x.Is(109)
	}},
	bufferingCase("SQLAlchemy", "", nil, streamRows),
	bufferingCase("Django", "", []Engine{Postgres}, streamRows), // Django streams only there
	{Name: "Django/an open iterator does not hinder the commit", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(x.Read().With("op", "iterate"), x.Add(1)).OK("100")
		c.Request(x.Add(1), Begin("a", x.Read().With("op", "iterate"))).OK("102")
		x.Is(102)
	}},
	{Name: "Django/on_commit of a block that is rolled back is dropped", Run: func(c *C) {
		x := c.Row("a")
		never := AfterCommit(c.Never("the callback runs")).With("framework", true)
		c.Transaction(Begin("a", x.Add(1), Begin("a", never).With("end", "rollback")), Begin("a", never).With("end", "rollback")).OK()
		x.Is(101)
	}},
}

// streamRows has a step for each row, and so asks for a server-side cursor. Outside a local transaction, it gets none.
func streamRows(query string) Step {
	return OnConnection("a", Query("a", query, Op("active"))).With("autocommit", true)
}

package sdk

import (
	"fmt"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

func init() {
	addCases("java", javaCases, javaBeginCases, javaHoldCases, javaRPCCases, javaReplayCases, javaSessionCases, roundTripCases("java"))
}

func springEvent(phase string, steps ...Step) Step { return Op("event", steps...).With("phase", phase) }

var javaCases = []Case{
	jobQueueCase("db-scheduler", "jdbctemplate+restclient"),
	{Name: "JDBC/a connection from before the run takes part, and works after it", Run: func(c *C) {
		x := c.Row("a")
		c.Script(Op("connection", x.Add(1), Try(Transaction(x.Add(2), Fail(500))), Transaction(x.Add(4), c.Then(func() { x.Is(101) })), x.Add(8)).With("db", "a")).OK("other")
		x.Is(113)
	}},
	{Name: "JDBC/a connection from before the run lends itself to the branch", Run: func(c *C) {
		c.UseStrict()
		x := c.Row("strict")
		c.Script(Op("connection", Transaction(x.Exec(1)), Outside(x.Exec(2))).With("db", "strict")).OK()
		x.Is(103)
	}},
	{Name: "JDBC/a session lock around the transaction is kept", On: []Engine{Postgres}, Run: func(c *C) {
		keepsOuterLock(c, func(steps ...Step) Result { return c.Script(Op("connection", steps...).With("db", "b")) })
	}},
	{Name: "JDBC/a session with an earlier session lock is not terminated", Layer: DatabaseRule, On: withSessions, Run: func(c *C) {
		// In MariaDB and MySQL, the connection stays marked, which would change the wait policy of other cases.
		app := c.StartApp(c.Pools)
		keepsLockedSession(c, func(steps ...Step) Result { return c.PostTo(app, "/run", nil, OnConnection("a", steps...)) })
	}},
	{Name: "JDBC/the error of a replayed transaction is no rollback of its one-phase commit", On: []Engine{MariaDB}, Run: func(c *C) {
		pools, arm := losesNextCommit(c)
		app := c.StartApp(pools, "MARIADB_REPLAY=1")
		y := c.AbsentRow("b")

		// The driver inserts the row again, and gets a duplicate key.
		c.PostTo(app, "/run", nil, InOnePhase(y.Insert(7), AfterRollback(c.Never("a callback")), arm)).Fails("unknown-outcome").Ran(1)
		y.Becomes(7)
	}},
	{Name: "JDBC/a replayed transaction does not commit a second time", On: []Engine{MariaDB}, Run: func(c *C) {
		pools, arm := losesNextCommit(c)
		app := c.StartApp(pools, "MARIADB_REPLAY=1")
		y := c.Row("b")

		c.PostTo(app, "/run", nil, InOnePhase(y.Add(1), arm)).Fails("unknown-outcome").Ran(1)
		y.Becomes(101)
	}},
	{Name: "JDBC/a savepoint stays if the rest of its batch fails", Layer: DatabaseRule, On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		x, y := c.Rows()
		batch := Try(Op("batch").With("db", "a").With("statements", []string{"SAVEPOINT s", x.Update(2), "DELETE FROM nothing"}))
		rollBack := Exec("a", "ROLLBACK TO s")
		c.Transaction(Begin("a", x.Add(1), batch, rollBack)).OK("other", "0")
		x.Is(101)
		c.Transaction(Begin("a", batch, c.Call(y.Add(1)), rollBack)).Fails("rollback-only")
	}},
	{Name: "JDBC/a savepoint of JDBC can be named in SQL", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		undone := func(step Step) Step {
			return Op("savepoint", step).With("db", "a").With("name", "s").With("end", "rollback_in_sql")
		}
		c.Transaction(Begin("a", x.Add(1), undone(x.Add(2)))).OK()
		x.Is(101)
		c.Transaction(Begin("a", x.Add(1), undone(c.Call(y.Add(1))))).Fails("rollback-only")
	}},
	{Name: "JDBC/a local transaction from before the run is refused", Run: func(c *C) {
		x := c.Row("a")
		c.Script(Begin("a", Transaction(Try(x.Add(1))))).FailsWith("rollback-only", "connection-shared")
	}},
	{Name: "JDBC/outside work cannot use a connection with an open transaction of the run", BothRoles: true, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		c.Request(Begin("a", x.Add(1), Outside(y.Add(1)))).Fails("other", "another connection")
	}},
	{Name: "JDBC/a response cannot begin inside a local transaction", Run: func(c *C) {
		c.Serve(Begin("a", c.Row("a").Add(1), WriteResponse(10).With("flush", true))).Answers(500, "failed rollback-only")
	}},
	{Name: "JDBC/a socket timeout of the driver frees the locks", On: []Engine{MariaDB, MySQL}, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		endless := Query("a", "SELECT BENCHMARK(100000000000, MD5(RAND()))") // SLEEP would notice that its client has gone
		c.Request(Op("connection", x.Exec(1), Op("socket_timeout").With("db", "a"), endless).With("db", "a")).Fails(Any)
		x.Unlocked()
	}},
	{Name: "JDBC/a stream that is buffered beside a writer is logged once", On: []Engine{MySQL, MariaDB}, Run: func(c *C) {
		app, x := c.StartApp(c.Pools), c.Row("a")
		stream := Op("connection", Op("stream").With("db", "a").With("sql", "SELECT 1")).With("db", "a")

		c.PostTo(app, "/run", nil, Transaction(x.Exec(1), stream)).OK()
		c.Check(bufferingWarnings(app) == 0, "a result that streams was logged")
		c.PostTo(app, "/run", nil, Transaction(Begin("a", x.Exec(1), stream, stream))).OK()
		c.Eventually("there is one warning", func() bool { return bufferingWarnings(app) == 1 })
		x.Is(102)
	}},
	{Name: "JDBC/an error in the unread part of a streamed result leaves the pool clean", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		c.UseStrict()
		x := c.Row("strict")
		on := func(op string, steps ...Step) Step { return Op(op, steps...).With("db", "strict") }
		stream := func(last int, steps ...Step) Step { // the fourth row overflows if last is large
			rows := fmt.Sprintf("SELECT 1 AS n UNION ALL SELECT 2 UNION ALL SELECT 3 UNION ALL SELECT %d", last)
			return on("stream", steps...).With("sql", "SELECT exp(n) FROM ("+rows+") numbers")
		}
		read := Query("strict", x.Select())

		// Each of these sends a command, which makes MariaDB's driver read the rest of the result. With the other
		// drivers, the error is raised at once.
		for _, command := range []Step{read, x.Exec(2), on("connection", read), on("catalogs"), on("is_valid")} {
			c.Request(on("connection", x.Exec(1), stream(1000, Try(command)))).Fails(Any)
			c.Script(Outside(read, Query("strict", "SELECT 7"))).OK("100", "7")
		}

		// A command's own error does not harm the stream or the run.
		c.Request(on("connection", stream(4, Try(Query("strict", "SELECT * FROM absent")), x.Exec(1)))).OK()
		x.Is(101)
	}},
	{Name: "JDBC/Druid's firewall lets a branch pass", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(Add("druid", x.ID, 1), Begin("druid", Add("druid", x.ID, 2)).With("end", "rollback")).OK()
		x.Is(101)
	}},
	{Name: "JDBC/a connection from before the run keeps its schema, and shares it with nobody", On: []Engine{Postgres}, Run: func(c *C) {
		schema := Query("a", "SELECT concat(current_schema())")
		connection := func(steps ...Step) Step { return Op("connection", steps...).With("db", "a") }
		c.Script(connection(Transaction(schema), Try(Transaction(schema, Fail(500))), schema).With("schema", "tenant")).OK("tenant", "tenant", "other", "tenant")
		c.Script(connection(Transaction(schema, connection(schema))).With("schema", "tenant")).FailsWith("rollback-only", "transactions-overlap")
		c.Script(connection(Transaction(connection(schema), schema)).With("schema", "tenant")).Fails("rollback-only", "from before this run")
	}},
	{Name: "JDBC/a branch can end in another default database than it began", On: []Engine{MariaDB, MySQL}, BothRoles: true, Run: func(c *C) {
		c.UseStrict()
		x := c.Row("strict")
		c.Request(x.Exec(1), Exec("strict", "USE information_schema")).OK()
		c.Script(Exec("strict", "USE "+c.A.Name)).OK()
		x.Is(101)
	}},

	{Name: "parameters/a large object can be the first write", On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		table := Unique("notes")
		c.A.Define(c, "CREATE TABLE "+table+" (note oid)")
		c.Request(Begin("a", Step{"op": "bind", "db": "a", "sql": "INSERT INTO " + table + " VALUES (?)", "clob": "hello"})).OK()
		c.Script(Query("a", "SELECT encode(lo_get(note), 'escape') FROM "+table)).OK("hello")
	}},
	{Name: "parameters/a setting that a parameter names ends with its local transaction", On: []Engine{Postgres}, Run: func(c *C) {
		set := Step{"op": "bind", "db": "a", "sql": "SELECT set_config(?, 'alice', true)", "string": "app.tenant"}
		tenant := Query("a", "SELECT current_setting('app.tenant', true)")
		c.Transaction(Begin("a", set, tenant), tenant).OK("alice", "")
	}},

	{Name: "Spring/every HTTP client takes part, and keeps the receipts of a redirect", Layer: AdapterRule, Run: func(c *C) {
		for _, via := range springClients {
			x := c.Row("b")
			c.Script(c.Call(x.Add(1)).With("via", via)).OK()
			c.Transaction(c.Call(x.Add(2)).With("via", via), Fail(500)).Fails("other", "failed on purpose")
			c.Transaction(c.Call(Op("set_rollback_only")).With("via", via)).Fails("rollback-only", "on purpose")
			if !seesRedirects(via) {
				c.Transaction(c.Call(x.Add(4), Fail(303)).With("via", via)).FailsWith("rollback-only", "redirect")
				x.Is(101)
				continue
			}

			postThenGet := c.Listen(func(request *Message) *Message {
				if request.Method == "GET" {
					return Reply(200, "none").With("results", []string{via})
				}
				response := c.Forward(request)
				response.Status = 303
				response.Header.Set("Location", "/orders/7")
				return response
			})
			c.Transaction(Call(postThenGet+"/orders", x.Add(4)).With("via", via)).OK(via)
			x.Is(105)
		}
	}},
	{Name: "Spring/no HTTP client calls a host that is not a destination", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		unlisted := strings.Replace(c.Listen(func(*Message) *Message {
			c.Check(false, "the call was sent")
			return Reply(404)
		}), "127.0.0.1", "localhost", 1)
		for _, via := range springClients {
			x := c.Row("a")
			c.Request(x.Add(1), Try(Call(unlisted).With("via", via))).FailsWith("rollback-only", "destination-not-listed", "localhost", "concordat.destinations")
			x.Becomes(100)
		}
	}},
	{Name: "Spring/setRollbackOnly of the local transaction does not let its call commit", Layer: AdapterRule, Run: func(c *C) {
		x, y := c.Rows()
		c.Script(Op("annotated_rollback", x.Add(1), c.Call(y.Add(1)))).Fails("rollback-only", "rolled back")
	}},
	{Name: "Spring/Hibernate's check and write under a mutex loses no update", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		increment := Op("synchronized", Op("increment").With("row", x.ID))
		first := leftUndecided(c, increment)
		follows(c, c.App, func() { first.Commit(1) }, increment)
		x.Is(102)

		Concurrently(3, func(int) {
			for range 5 {
				c.Script(WithoutRetries(c.Call(increment))).OK()
			}
		})
		x.Becomes(117)
	}},
	{Name: "Spring/Hibernate's entities from before the transaction forbid a retry", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		c.Script(Op("load").With("row", x.ID), Transaction(Op("increment").With("row", x.ID), c.InRun(1, c.Replies(409, "failed conflict")))).
			FailsWith("conflict", "cannot-retry", "open-in-view").Ran(1)
	}},
	{Name: "Spring/NOT_SUPPORTED commits alone if the property says so", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x, audit := c.Row("a"), c.Row("a")
		c.Request(Begin("a", x.Add(1), Op("not_supported", audit.Exec(1))), Fail(500)).Fails("other", "failed on purpose")
		audit.Is(101)
	}},
	{Name: "Spring/a read-only transaction cannot write, and the next one can", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(Op("read_only", x.Exec(1))).Fails(Any, "read-only")
		c.Transaction(Op("read_only", x.Read()), x.Add(2)).OK("100")
		x.Is(102)
	}},
	{Name: "Spring/an incrementer keeps the ids that a failed run has reserved", Layer: AdapterRule, On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		table := Unique("ids")
		c.A.Define(c, "CREATE TABLE "+table+" (n int)", "INSERT INTO "+table+" VALUES (0)")
		c.Script(Try(Transaction(Op("next_id").With("table", table), Fail(500))), Query("a", "SELECT n FROM "+table)).OK("other", "1")
	}},
	{Name: "Spring/the cache keeps nothing that was read before the commit", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		cached := Op("cached", x.Read()).With("row", x.ID)
		c.Script(cached, Op("cached", c.Never("the value is loaded twice")).With("row", x.ID)).OK("100")

		c.Request(x.Add(1), cached, Op("evict").With("row", x.ID), cached, c.Then(func() { c.Script(cached).OK("100") })).OK("101", "101")
		c.Script(cached).OK("101")
		x.Is(101)
	}},
	{Name: "Spring/a serializable transaction reads the database, and not the cache", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		cached := Op("cached", x.Read()).With("row", x.ID) // gives a result only after a miss
		c.Script(cached).OK("100")

		c.Script(Serializable(cached)).OK("100")
		c.Script(Serializable(c.CallSerializable(cached))).OK("100")
	}},
	{Name: "Spring/an annotated method commits, rolls back, and retries only if asked", Layer: AdapterRule, Run: func(c *C) {
		x, y := c.Rows()
		c.Script(Op("annotated", x.Add(4), c.InRun(1, c.Replies(409, "failed conflict")))).Fails("conflict", "maxRetries")
		c.Script(Op("annotated_retry", x.Add(1), c.Call(y.Add(1)), c.InRun(1, c.Replies(409, "failed conflict")))).OK()
		c.Script(Op("annotated", x.Add(2), c.Call(y.Add(2)), Fail(500))).Fails("other", "failed on purpose")
		x.Is(101)
		y.Is(101)
	}},
	{Name: "Spring/the advice to declare an isolation level fits the role, and works", Layer: AdapterRule, On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		x := c.Row("a")
		lookUp := Begin("a", x.Read(), x.Exec(0)).With("isolation", "repeatable-read")
		c.Transaction(c.Call(lookUp, Begin("a", x.Read()))).Fails("rollback-only", "of the route", "concordat.service.isolation=read-committed")

		SetSession(c, "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ", "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
		y := c.Row("strict")
		work := []Step{y.Exec(0), Begin("strict", y.Exec(1), Query("strict", y.Select()))}
		c.Transaction(work...).Fails("rollback-only", "@ConcordatTransaction(isolation = Isolation.READ_COMMITTED)")
		c.Script(Op("annotated_read_committed", work...)).OK()
		y.Is(101)
	}},
	{Name: "Spring/a transaction cannot start inside a local one", Layer: AdapterRule, Run: func(c *C) {
		c.Script(Begin("a", Op("annotated", c.Never("the function runs")))).Fails("other", "outermost")
	}},
	{Name: "Spring/Hibernate's open-in-view takes part, and forgets a run that has failed", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		increment := Op("increment").With("row", x.ID)
		c.Script(x.Read(), Transaction(increment, c.Then(func() { x.Is(100) }), c.InRun(1, c.Replies(409, "failed conflict"))), increment).OK()
		x.Is(102)
	}},
	{Name: "Spring/REQUIRES_NEW commits alone if the property or Concordat.outside says so", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x, audit := c.Row("a"), c.Row("a")
		method := Op("requires_new", audit.Add(1))
		template := Op("propagation", audit.Add(10)).With("db", "a").With("mode", "REQUIRES_NEW")
		c.Request(Begin("a", template)).Fails("rollback-only", "Concordat.outside")
		c.Request(method, Begin("a", x.Add(1), method, Outside(template), x.Add(1)), method, x.Add(1), Fail(500)).Fails("other", "failed on purpose")
		x.Unlocked()
		c.Request(Begin("a", x.Add(2), method), method, x.Add(2)).OK()
		x.Is(104)
		audit.Is(115)
	}},
	{Name: "Spring/a Feign call on a circuit breaker's thread fails with advice, which works", Only: "*feign", Layer: AdapterRule, Thorough: true, Run: func(c *C) {
		const advice = "spring.cloud.circuitbreaker.resilience4j.disable-thread-pool"
		properties := map[string]string{
			"spring.cloud.openfeign.circuitbreaker.enabled":             "true",
			"resilience4j.timelimiter.configs.default.timeout-duration": "60s",
		}
		start := func() *App { return c.StartApp(c.Pools, "SPRING_APPLICATION_JSON="+string(JSON(properties))) }
		c.PostTo(start(), "/run", nil, Transaction(Try(c.Call(c.Never("the call is sent"))))).Fails("rollback-only", advice+"=true")

		properties[advice] = "true"
		caller := start()
		x := c.Row("a")
		c.PostTo(caller, "/run", nil, Transaction(c.Call(x.Add(1)), Fail(500))).Fails("other", "failed on purpose")
		c.PostTo(caller, "/run", nil, Transaction(c.Call(x.Add(2)))).OK()
		x.Is(102)
	}},
	{Name: "Spring/Hibernate keeps the ids that a failed run has reserved", Layer: AdapterRule, Run: func(c *C) {
		c.A.Define(c, "CREATE TABLE ticket (id bigint PRIMARY KEY)", "CREATE TABLE ticket_ids (name varchar(40) PRIMARY KEY, reserved bigint)")
		c.Script(Try(Transaction(Op("ticket"), Fail(500))), Query("a", "SELECT count(*) FROM ticket"), Query("a", "SELECT count(*) FROM ticket_ids")).OK("other", "0", "1")
	}},
	{Name: "Spring/an @Async method fails with advice, which works", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		done := c.Event("the callback has run")
		c.Request(Op("async", x.Add(1))).Fails(Any, "another thread")
		c.Request(Op("async", c.Call())).Fails(Any, "another thread")
		c.Request(x.Read(), Op("async", Outside(c.Row("a").Read())), AfterCommit(Op("async", x.Add(2)), c.Then(done.Set))).OK()
		done.Wait()
		x.Is(102)
	}},
	{Name: "Spring/an @Async method may make plain reads, and nothing else", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(x.Add(1), Op("async", Query("a", x.Select()))).OK("100")
		c.Request(Try(Op("async", Query("a", x.Select()+" FOR UPDATE")))).Fails("rollback-only", "plain reads")
		x.Is(101)
	}},
	{Name: "Spring/a lambda's write on another thread fails only a run", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Script(Op("lost", x.Add(1))).OK()
		c.Request(Op("lost", x.Add(2))).Fails("rollback-only", "app.Script", "may have committed")
		x.Is(103)
	}},
	{Name: "Spring/an asynchronous response fails with advice", Layer: AdapterRule, Run: func(c *C) {
		r := c.NewRun().Post("/async").Answers(500, "failed rollback-only")
		c.Check(strings.Contains(string(r.Body), "its other thread may have committed outside the transaction"), "%v", r.Message)
		c.Post("/async", nil).OK()

		x := c.Row("a")
		onHandlersThread := Call(fmt.Sprint(c.App.URL, "/add?end=return&row=", x.ID))
		c.Transaction(onHandlersThread, Fail(500)).Fails("other", "failed on purpose")
		c.Transaction(onHandlersThread).OK()
		x.Is(101)
	}},
	{Name: "Spring/an event listener waits for the decision", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		WaitsForDecision(c, x.Read(), func(callback Step) Step {
			return Begin("a", x.Add(1), springEvent("AFTER_COMMIT", callback), springEvent("AFTER_ROLLBACK", c.Never("a rollback is reported")))
		})
		x.Is(101)
	}},
	{Name: "Spring/a commit hook gets the tenant that the application's task decorator passes on", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		done := c.Event("the hook has found its tenant")
		hook := springEvent("AFTER_COMMIT", Op("expect_tenant").With("name", "b"), c.Then(done.Set))
		work := Begin("a", c.Row("a").Read(), hook)
		if c.InService {
			c.Request(asTenant("b", work)).OK()
		} else {
			c.Script(asTenant("b", Transaction(work), Op("expect_tenant").With("name", "b"))).OK()
		}
		done.Wait()
	}},
	{Name: "Spring/an event listener learns of a rollback after the local commit", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		told := c.Event("the rollback is reported")
		work := Begin("a", c.Row("a").Add(1), springEvent("AFTER_COMMIT", c.Never("a commit is reported")), springEvent("AFTER_ROLLBACK", c.Then(told.Set)))
		if c.InService {
			work = c.Call(work)
		}
		c.Transaction(work, Fail(500)).Fails("other")
		told.Wait()
	}},
	{Name: "Spring/every way to respond has receipts", Layer: AdapterRule, Run: func(c *C) {
		for end, status := range map[string]int{"json": 200, "writer": 200, "redirect": 302, "error": 404, "exception": 500} {
			x := c.Row("a")
			run := c.NewRun()
			r := run.Post(fmt.Sprintf("/add?row=%d&end=%s", x.ID, end))
			if status >= 400 {
				r.Answers(status, "none")
				continue
			}
			c.Check(r.Status == status && (status == 302 || r.Last() == "done"), "%s: %v", end, r.Message)
			run.Commit(1)
			x.Is(101)
		}
	}},
}

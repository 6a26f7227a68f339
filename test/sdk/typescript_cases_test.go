package sdk

import (
	"sync/atomic"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

func init() {
	addCases("typescript", typeScriptCases, carryCases, sharedQueueCases(), roundTripCases("typescript"))
}

// typeScriptCases use steps that only the TypeScript application has:
//
//	unwrapped  runs "sql" through a Knex instance with a pool of its own
//	traced     runs "steps" with a tracer around pg's query; see tracerCase
//	queued     runs "steps" as a job of the in-memory queue "name", which all requests share
//	special    with callbacks, streams the rows of "sql". With Prisma, reads "row" outside the run, and in the same tick
//	           reads it inside, or runs "sql" and adds 1 in the array form of $transaction. With mysql2, runs "sql"
//	           after changeUser(). With Prisma 8, makes the next check of an idle connection fail
//
// TEST_MODE turns on the library's test mode with a forced retry, and TYPEORM_SUBSCRIBER that ORM's hooks for after_commit and after_rollback.
// PRISMA=unwrapped wraps only the pool of a Prisma client, and PRISMA=url lets Prisma 8 create its own pool.
var typeScriptCases = []Case{
	jobQueueCase("pg-boss", "drizzle+express"),
	tracerCase("TypeScript/a tracer around query sees each statement that shares a round trip", "drizzle+express", Op("traced"), true),
	{Name: "replay/a ROLLBACK without a transaction does nothing", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		rollback := Exec("a", "ROLLBACK")
		c.Request(OnConnection("a", rollback, x.Exec(1), rollback, Begin("a", x.Exec(2)), rollback)).OK()
		x.Is(103)
	}},
	{Name: "replay/a ROLLBACK that would undo a write without the library is refused", BothRoles: true, Run: func(c *C) {
		rollback := Try(Exec("a", "ROLLBACK"))
		c.Request(Exec("a", "BEGIN"), c.Row("a").Exec(1), rollback).Fails("rollback-only")
		if !c.Engine.IsPostgres() {
			c.Request(OnConnection("a", Exec("a", "SET autocommit = 0"), c.Row("a").Exec(1), rollback)).Fails("rollback-only")
		}
	}},
	{Name: "TypeScript/a pool that is not wrapped cannot write in a run", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		update := Step{"op": "unwrapped", "db": "a", "sql": x.Update(1)}
		c.Request(Try(update)).FailsWith("rollback-only", "not-wrapped")
		c.Request(Outside(update)).OK()
		x.Is(101)
	}},
	{Name: "TypeScript/a job queue with a pool of its own cannot add a job through a function", Layer: ProtocolRule, On: []Engine{Postgres}, Run: func(c *C) {
		x := c.Row("a")
		function := Unique("add_job")
		c.A.Define(c, "CREATE FUNCTION "+function+"() RETURNS void LANGUAGE sql AS '"+x.Update(1)+"'")
		unwrapped := func(sql string) Step { return Step{"op": "unwrapped", "db": "a", "sql": sql} }

		c.Transaction(unwrapped("SELECT * FROM public."+function+"()")).FailsWith("rollback-only", "not-wrapped", "job-queues.md")
		c.Transaction(unwrapped("SELECT count(*), pg_catalog.max(a.id) FROM public.accounts a")).OK()
	}},
	{Name: "TypeScript/a stream of mysql2 reads in the branch", Only: "callbacks+*", On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(x.Add(1), Op("special").With("db", "a").With("sql", x.Select()+" UNION ALL SELECT 7"), x.Add(1)).OK("101,7")
		x.Is(102)
	}},
	bufferingCase("TypeScript", "callbacks+*", []Engine{MariaDB, MySQL}, func(query string) Step { return Op("special").With("db", "a").With("sql", query) }),
	{Name: "TypeScript/changeUser of mysql2 is refused with advice, which works", Only: "promises+*", On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		x := c.Row("a")
		changeUser := Op("special").With("db", "a").With("sql", x.Update(1))
		c.Transaction(changeUser).Fails(Any, "use execute()", "commit independently")
		c.Transaction(x.Add(2)).OK() // It uses execute().
		c.Transaction(Outside(changeUser), Fail(500)).Fails("other", "failed on purpose")
		x.Is(103)
	}},
	{Name: "TypeScript/Prisma keeps the reads of one tick apart", Only: "prisma+*", On: []Engine{Postgres}, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(x.Add(1), Op("special").With("db", "a").With("row", x.ID)).OK("100,101")
		x.Is(101)
	}},
	{Name: "TypeScript/a batch of an extended Prisma client takes part", Only: "prisma+*", On: []Engine{Postgres}, Run: func(c *C) {
		x := c.Row("a")
		batch := Op("special").With("db", "a").With("row", x.ID).With("sql", x.Update(2))
		c.Transaction(batch, Fail(500)).Fails("other", "failed on purpose")
		c.Transaction(batch).OK("100,103")
		x.Is(103)
	}},
	{Name: "TypeScript/a client of Prisma 7 that is not wrapped is refused, but only in a run", Only: "prisma+*", On: []Engine{Postgres}, Run: func(c *C) {
		app := c.StartApp(c.Pools, "PRISMA=unwrapped")
		x := c.Row("a")
		c.PostTo(app, "/run", nil, Transaction(Try(x.Add(1)))).FailsWith("rollback-only", "not-wrapped", "concordat/prisma")
		c.PostTo(app, "/run", nil, x.Add(2)).OK()
		x.Is(102)
	}},
	prisma8Case("a pool of the application", ""),
	prisma8Case("a URL", "url"),
	prisma8Case("a wrapped pool alone", "unwrapped"),
	{Name: "TypeScript/the first query of Prisma 8 can choose its isolation level", Only: "prisma8+*", On: []Engine{Postgres}, Run: func(c *C) {
		level := Begin("a", Query("a", "SHOW transaction_isolation")).With("isolation", "serializable")
		c.PostTo(c.StartApp(c.Pools), "/run", nil, Transaction(level)).OK("serializable")
	}},
	{Name: "TypeScript/Prisma 8 gets its DateStyle back after a change", Only: "prisma8+*", On: []Engine{Postgres}, Run: func(c *C) {
		pools := c.Pools
		pools.A.Size = 1
		app := c.StartApp(pools)
		german := OnConnection("a", Exec("a", "SET DateStyle = German"))
		date := Query("a", "SELECT date '2001-02-03'")

		c.PostTo(app, "/run", nil, Transaction(date, german, date)).OK("2001-02-03", Any, "2001-02-03")
		c.PostTo(app, "/run", nil, german, Transaction(Parallel(date, date))).OK(Any, "2001-02-03", "2001-02-03")
	}},
	{Name: "TypeScript/Prisma 8 does not evict a branch's connection after another has failed its check", Only: "prisma8+*", On: []Engine{Postgres}, Run: func(c *C) {
		app := c.StartApp(c.Pools)
		x := c.Row("a")
		c.PostTo(app, "/run", nil, x.Add(1), Op("special").With("db", "a"), x.Add(2), Transaction(x.Add(4))).OK(Any)
		x.Is(107)
	}},
	{Name: "TypeScript/work that nobody awaits commits with the request", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(Op("background", x.Add(1), Begin("a", x.Add(2)))).OK()
		x.Is(103)
	}},
	{Name: "TypeScript/transactions in Promise.all run one after the other", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		duplicate := Try(Begin("a", x.Insert(7)))
		readThenWrite := Begin("a", x.Read(), x.Add(1))
		readsOnPool := Begin("a", x.Add(1), Exec("a", x.Select()).With("direct", true))
		c.Request(Parallel(duplicate, readThenWrite, readsOnPool, readThenWrite, x.Add(1))).OK()
		x.Is(104)
	}},
	{Name: "TypeScript/a read-only transaction cannot write, but the next one can", Run: func(c *C) {
		x := c.Row("a")
		readOnly := Op("connection", Exec("a", "START TRANSACTION READ ONLY"), Try(x.Exec(1)), Exec("a", "COMMIT"),
			Exec("a", "START TRANSACTION READ ONLY"), Query("a", x.Select()), Exec("a", "COMMIT")).With("db", "a")
		c.Transaction(readOnly, x.Add(2), readOnly).OK("other", Any, Any, "102", Any)
		x.Is(102)
	}},
	{Name: "TypeScript/a stricter isolation level for the session is not ignored", Run: func(c *C) {
		x := c.Row("a")
		set := c.Dialect("SET default_transaction_isolation = 'serializable'", "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE")
		c.Transaction(x.Read(), Exec("a", set), Begin("a", x.Add(1))).Fails("rollback-only", "isolation")
	}},
	{Name: "TypeScript/a subscriber of TypeORM waits for the global commit, and gets the query runner that has committed", Only: "typeorm+*", Run: func(c *C) {
		app := c.StartApp(c.Pools, "TYPEORM_SUBSCRIBER=1")
		x := c.Row("a")
		hooked := func(callback Step) Step { return Begin("a", x.Add(1), AfterCommit(callback).With("framework", true)) }

		c.PostTo(app, "/run", nil, Transaction(hooked(c.Never("a hook after a rollback")), Fail(500))).Fails("other", "failed on purpose")

		for i, inService := range []bool{false, true} {
			told := c.Event("the subscriber is told of the rollback")
			undone := Begin("a", x.Add(1), AfterRollback(c.Then(told.Set)).With("framework", true))
			if inService {
				undone = app.Call(undone)
			}
			c.PostTo(app, "/run", nil, Transaction(undone, Fail(500))).Fails("other", "failed on purpose")
			told.Wait()

			var ran atomic.Bool
			work := hooked(c.Then(func() {
				x.Is(int64(101 + i))
				ran.Store(true)
			}))
			if inService {
				work = app.Call(work)
			}
			c.PostTo(app, "/run", nil, Transaction(work)).OK()
			c.Eventually("the hook has run", ran.Load)
		}
		c.Eventually("the hook's connection is back in its pool", func() bool {
			n, err := app.InUse(c.Context())
			return err == nil && n == 0
		})
	}},
	{Name: "TypeScript/test mode needs no cluster and no key", Run: func(c *C) {
		pools := c.Pools
		pools.A.Size = 1 // so that a test can leave its own transaction open in the pool
		app := c.StartApp(pools, "TEST_MODE=1", "CONCORDAT_HTTP_NODES=", "CONCORDAT_SIGNING_KEYS=")
		script := func(steps ...Step) Result { return c.PostTo(app, "/run", nil, steps...) }
		x, y := c.Rows()

		script(Transaction(x.Add(1), y.Add(1), Fail(500))).Fails("other", "failed on purpose").Ran(1)
		script(Transaction(x.Add(1), Try(x.Insert(7)), c.Replies(200), AfterCommit(y.Add(1)))).OK().Ran(2)
		x.Is(101)
		y.Is(101)

		if c.Engine.IsPostgres() {
			tenant := Query("a", "SELECT current_setting('app.tenant', true)")
			inTenant := Begin("a", Exec("a", "SET LOCAL app.tenant = 'it''s'"), Begin("a", tenant).With("separate", true), tenant)
			script(Transaction(inTenant, tenant)).OK("", "it's", "")
		}

		script(Exec("a", "BEGIN"), x.Exec(2), Transaction(x.Exec(4)), Query("a", x.Select()), Exec("a", "ROLLBACK")).OK("107", Any)
	}},
}

func prisma8Case(source, mode string) Case {
	return Case{Name: "TypeScript/Prisma 8 takes part with " + source, Only: "prisma8+*", On: []Engine{Postgres}, Run: func(c *C) {
		app := c.StartApp(c.Pools, "PRISMA="+mode)
		x := c.Row("a")
		writes := Parallel(x.Add(1), x.Add(2), Begin("a", x.Add(4)))

		c.PostTo(app, "/run", nil, Transaction(writes, Fail(500))).Fails("other", "failed on purpose")
		c.PostTo(app, "/run", nil, Transaction(writes)).OK()
		x.Is(107)
	}}
}

// sharedQueueCases enqueue a job of a run and one of outside work in the same tick, in both orders.
func sharedQueueCases() (cases []Case) {
	for _, name := range []string{"p-queue", "async-lock", "bottleneck", "fastq", "async", "dataloader"} {
		cases = append(cases, Case{Name: "TypeScript/a job of " + name + " belongs to the code that enqueued it", Layer: ProtocolRule, Run: func(c *C) {
			x, y := c.Row("a"), c.Row("a")
			own := Op("queued", x.Add(1)).With("name", name)
			other := Outside(Op("queued", y.Add(1)).With("name", name))

			c.Transaction(Parallel(own, other), Fail(500)).Fails("other", "failed on purpose")
			c.Transaction(Parallel(other, own), Fail(500)).Fails("other", "failed on purpose")
			x.Is(100)
			y.Is(102)

			c.Transaction(Parallel(own, other, own)).OK()
			x.Is(102)
			y.Is(103)
		}})
	}
	return cases
}

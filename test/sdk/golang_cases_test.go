package sdk

import (
	"fmt"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

func init() {
	addCases("go", goCases, pgxBatchCases, roundTripCases("go"))
}

// goCases use steps that only the Go application has:
//
//	grpc    runs steps in one of two gRPC replicas in the same process, or at the addresses in "to", with a policy that retries
//	        after the step fail with 503. The step grpc_addresses yields those of the two, separated by a space
//	limit   runs steps with a context that ends after n ms
//	query   with "end": "close" closes the rows after the first, as QueryRow does; with "nothing" it leaves them open
//	values  writes many kinds of arguments to the table in "sql", and yields what it reads back
var goCases = []Case{
	jobQueueCase("River", "pgx+http"),
	{Name: "Go/an error while rows are closed forbids the commit", On: []Engine{MariaDB, MySQL}, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		procedure := Unique("transfer")
		c.A.Define(c, fmt.Sprintf("CREATE PROCEDURE %s() BEGIN %s; SELECT 1; SIGNAL SQLSTATE '45000'; END", procedure, x.Update(-10)))
		c.Request(Query("a", "CALL "+procedure+"()").With("end", "close")).Fails("rollback-only")
	}},
	bufferingCase("Go", "", nil, func(query string) Step { return Query("a", query, Query("a", "SELECT 1")) }),
	{Name: "Go/rows that are left open do not hinder the commit", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(x.Add(1), Query("a", "SELECT '1' UNION ALL SELECT '2'").With("end", "nothing")).OK("1")
		x.Is(101)
	}},
	{Name: "Go/the deadline of a statement is reported and is no conflict", BothRoles: true, Run: func(c *C) {
		slow := Op("limit", Query("a", c.Dialect("SELECT '0' FROM pg_sleep(2)", "SELECT SLEEP(2)"))).With("n", 100*time.Millisecond)
		c.Request(c.Row("a").Add(1), slow).Fails(Any).Ran(1)
	}},
	{Name: "Go/arguments and results are the same as outside a run", On: []Engine{Postgres, MariaDB, MySQL}, Run: func(c *C) {
		table := Unique("kinds")
		c.A.Define(c, "CREATE TABLE "+table+c.Dialect(
			" (f real, d numeric(9, 2), b bytea, e bytea, z bytea, t timestamptz, j json, r json, s text)",
			" (f float, d decimal(9, 2), b blob, e blob, z blob, t datetime(6), j json, r json, s varchar(9))"))
		values := Step{"op": "values", "db": "a", "sql": table}
		c.Transaction(values).OK(c.Script(values).OK(Any).Last())
	}},
	{Name: "Go/a gRPC call that its policy retries is applied once", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(x.Add(1), Op("grpc", y.Add(1), c.InRun(1, Fail(503)))).OK()
		x.Is(101)
		y.Is(101)
	}},
	{Name: "Go/a gRPC call reports its receipts and failures", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(Op("grpc", x.Add(1), c.Call(y.Add(1))), Try(Op("grpc", Try(y.Add(1))))).Fails("second-call")
		x.Unlocked()
		y.Unlocked()
		c.Transaction(Try(Op("grpc", y.Add(1), Fail(500))), Op("grpc", x.Add(1), c.InRun(1, c.Replies(409, "failed conflict")))).OK()
		x.Is(101)
	}},
	{Name: "Go/a gRPC call that is declined is not counted as a fault", Once: true, Run: func(c *C) {
		k := newNameStats(c)
		k.declines(Op("grpc", Fail(404)))
		k.breaks("SERVICE_ERROR", Op("grpc", Fail(500)))
	}},
	{Name: "Go/a gRPC call's declined write is not omitted", Once: true, Run: func(c *C) {
		c.Transaction(Try(Op("grpc", c.Row("b").Add(1), Fail(404)))).FailsWith("rollback-only", "write-before-decline")
	}},
	{Name: "Go/a panic is counted as a fault, and propagates", Once: true, Run: func(c *C) {
		k := newNameStats(c)
		for _, before := range []Step{c.Row("a").Add(1), Op("cancel")} {
			r, err := c.App.Post(c.Context(), "/run", nil, k.with(Transaction(before, Op("panic"))))
			c.Check(err != nil || r.Status == 500 && r.Runs == 0, "the panic is lost: %+v", r)
			k.want.faults++
			k.check("PANIC")
		}
	}},
	{Name: "Go/a serializable run goes on after a gRPC call without a response, but not after a failed one", Once: true, Run: func(c *C) {
		nobody := Op("grpc").With("to", []string{fmt.Sprint("127.0.0.1:", FreePort(c))})
		c.Script(Serializable(Try(nobody))).OK("other")
		c.Script(Serializable(Try(Op("grpc", c.Row("a").Read(), Fail(500)).With("isolation", "serializable")))).Fails("rollback-only", "hold option")
	}},
	{Name: "Go/gRPC calls find their hold, and end it past the application's interceptors", Run: func(c *C) {
		x := c.Row("a")
		calls := Op("transaction", Op("grpc", x.Add(1)), Try(Op("grpc", x.Add(10), Fail(500))), Op("grpc", x.Add(1)), Op("grpc", x.Read()))
		c.Script(calls.With("hold", true)).OK(Any, "102")
		x.Is(102)

		c.Script(Op("transaction", Op("grpc", x.Add(1)), Op("grpc", x.Add(1)), Fail(500)).With("hold", true)).Fails(Any)
	}},
	{Name: "Go/a reverse proxy passes the run and a large response on", Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(Call(c.App.URL+"/gateway", x.Add(1), y.Add(1), Op("write").With("n", 2<<20).With("flush", true))).OK()
		x.Is(101)
		y.Is(101)
	}},
}

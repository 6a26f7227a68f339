package sdk

import (
	"context"
	"fmt"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

func rolledBack(db string, steps ...Step) Step { return Begin(db, steps...).With("end", "rollback") }

func serializable(db string, steps ...Step) Step {
	return Begin(db, steps...).With("isolation", "serializable")
}

// isSerializable returns steps that read x and assert that they do so in a serializable transaction. InnoDB shows
// the level of a running transaction only in a cached table, but at this level every read locks.
func isSerializable(c *C, pool string, x *Row) []Step {
	return []Step{Query(pool, c.Dialect("SELECT current_setting('transaction_isolation')", x.Select())), c.Ask(func(_ int, soFar Report) []Step {
		c.Check(soFar.Last() == "serializable" || !c.Engine.IsPostgres() && x.Locked(), "the transaction is not serializable: %q", soFar.Results)
		return nil
	})}
}

// lockThenRead returns steps that read a user, and later lock a show to read its free seats. In between, somebody else
// books a seat, so they must yield 99.
func lockThenRead(c *C) []Step {
	user, show, seats := c.Row("a"), c.Row("a"), c.Row("a")
	book := c.Then(func() {
		c.A.Do(c, seats.Update(-1))
		seats.Is(99)
	})
	return []Step{user.Read(), book, Begin("a", show.Read().With("lock", true), seats.Read())}
}

var requestCases = []Case{
	{Name: "L1/a request sees its own work, also after its local commits", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		y := c.AbsentRow("a")
		c.Request(Begin("a", x.Add(1)), x.Read(), Begin("a", x.Add(1), x.Read()), x.Add(1), x.Read(), y.Insert(7), y.Read(),
			c.Then(func() { x.Is(100); y.Is(Absent) })).OK("101", "102", "103", "7")
		x.Is(103)
		y.Is(7)
	}},
	{Name: "L1/local commits and single statements are rolled back with the run", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		c.Request(Begin("a", x.Add(1)), x.Exec(1), c.AbsentRow("a").Insert(7), y.Add(1), Fail(500)).Fails("other", "failed on purpose")
	}},
	{Name: "L1/a request has one session in each database", BothRoles: true, Run: func(c *C) {
		r := c.Request(session(c, "a"), Begin("a", session(c, "a")), session(c, "a")).OK()
		r.Yields(r.Last(), r.Last(), r.Last())
	}},
	{Name: "L1/a local rollback undoes only its own work", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(rolledBack("a", x.Add(1)), x.Add(2), rolledBack("a", x.Add(4)), Try(Begin("a", x.Add(8), Fail(500))), Begin("a", x.Add(16)), x.Read()).OK("118")
		x.Is(118)
	}},
	{Name: "L1/nested local transactions are nested savepoints", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(Begin("a", x.Add(1), rolledBack("a", x.Add(2)), Begin("a", x.Add(4))), rolledBack("a", Begin("a", x.Add(8)))).OK()
		x.Is(105)
	}},
	{Name: "L1/a savepoint does not outlive its local transaction", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		x := c.Row("a")
		first := Begin("a", Exec("a", "SAVEPOINT earlier"), x.Add(1))
		if r := c.Transaction(first, Try(Begin("a", Exec("a", "ROLLBACK TO SAVEPOINT earlier")))); r.Error.Kind != "rollback-only" {
			r.OK("other")
			x.Is(101)
		}

		y := c.Row("a")
		c.Transaction(Begin("a", y.Add(1), Exec("a", "SAVEPOINT own"), y.Add(10), Exec("a", "ROLLBACK TO SAVEPOINT own"))).OK()
		y.Is(101)
	}},
	{Name: "L1/a savepoint does not outlive its local transaction, however it is sent", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		set, rollBack := Exec("a", "SAVEPOINT earlier"), Exec("a", "ROLLBACK TO earlier")
		for _, steps := range [][2]Step{
			{set, Begin("a", rollBack)},
			{Begin("a", set), Begin("a", Try(Exec("a", "DELETE FROM nothing; SAVEPOINT earlier")), rollBack)},
			{Try(Begin("a", Exec("a", "SAVEPOINT earlier; SELECT 1"))), Begin("a", Exec("a", "ROLLBACK TO earlier; SELECT 1"))},
		} {
			x := c.Row("a")
			if r := c.Transaction(x.Add(1), steps[0], x.Add(2), Try(steps[1])); r.Error.Kind != "rollback-only" {
				r.OK()
				x.Is(103)
			}
		}
	}},
	{Name: "L1/a savepoint has one name in any letter case", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		x, y := c.Rows()
		set, rollBack := Exec("a", "SAVEPOINT `Sp`"), Exec("a", "ROLLBACK TO Sp")
		c.Transaction(Begin("a", x.Add(1), set, x.Add(2), rollBack)).OK()
		x.Is(101)
		c.Transaction(Begin("a", set, c.Call(y.Add(1)), rollBack)).Fails("rollback-only")
	}},
	{Name: "L1/a savepoint's name may start with a digit", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(Begin("a", x.Add(1), Exec("a", "SAVEPOINT 1st"), x.Add(2), Exec("a", "SAVEPOINT 2st"), Exec("a", "ROLLBACK TO 1st"))).OK()
		x.Is(101)
	}},
	{Name: "L1/a savepoint command among other statements lets no undone call commit", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		call := c.Call(c.Row("b").Add(1))
		set, rollBack := Exec("a", "SAVEPOINT s"), Exec("a", "ROLLBACK TO s")
		for _, steps := range [][]Step{
			{Exec("a", "SAVEPOINT s; SELECT 1"), call, Exec("a", "ROLLBACK TO s; SELECT 1")},
			{Try(Exec("a", "SAVEPOINT s; DELETE FROM nothing")), call, rollBack},
			{set, call, Try(Exec("a", "ROLLBACK TO s; SAVEPOINT t; DELETE FROM nothing")), Exec("a", "ROLLBACK TO t")},
			{set, Try(Exec("a", "SAVEPOINT s; DELETE FROM nothing")), rollBack, Exec("a", "RELEASE s"), call, rollBack},
		} {
			c.Transaction(Begin("a", steps...)).Fails("rollback-only")
		}
	}},
	{Name: "L1/a caught error does not end the branch", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(Try(Query("a", "SELECT nothing")), x.Add(1), Try(x.Insert(7)), Try(Exec("a", "DELETE FROM nothing")), Try(Begin("a", x.Add(2), x.Insert(7))), x.Add(4)).
			OK("other", "other", "other", "other")
		x.Is(105)
	}},
	{Name: "L1/a local transaction that ignores an error loses no write unnoticed", BothRoles: true, Run: func(c *C) {
		taken := c.Row("a")
		for _, failure := range []Step{Exec("a", "DELETE FROM nothing"), taken.Insert(7)} { // an ORM sees only the second
			outside, x, y := c.Row("a"), c.Row("a"), c.Row("b")
			transfer := func(to *Row) Step { return Try(Begin("a", to.Add(1), Try(failure))) }
			reported := c.Script(transfer(outside)).OK().Last()
			outside.Is(outside.Balance())

			r := c.Request(y.Add(-1), transfer(x))
			switch isSilent := reported == "ok" && outside.Balance() == 100; {
			case isSilent:
				r.FailsWith("rollback-only", "ignored-error", "savepoint")
			default: // it has committed, or the application knows that it has not
				r.OK(reported)
				x.Is(outside.Balance())
				y.Is(99)
			}
		}
	}},
	{Name: "L1/an error that is caught outside a savepoint or its transaction fails no run", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		failure := Exec("a", "DELETE FROM nothing")
		c.Request(Begin("a", x.Add(1), Try(Begin("a", x.Add(2), failure))), Try(Begin("a", x.Add(4), failure))).OK()
		x.Is(101)
	}},
	{Name: "L1/a local transaction may ignore an error if it has no write to lose", On: onPostgres, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		for _, before := range []Step{y.Read(), y.Read().With("lock", true), rolledBack("a", y.Add(1))} {
			c.Transaction(x.Add(1), Try(Begin("a", before, Try(y.Insert(7))))).OK()
		}
		x.Is(103)
	}},
	{Name: "L1/a request that fails after it has ignored an error fails no run", Layer: ProtocolRule, On: onPostgres, Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(y.Add(1), Try(c.Call(Try(Begin("a", x.Add(1), Try(Exec("a", "DELETE FROM nothing")))), Fail(409)))).OK("other")
		y.Is(101)
	}},
	{Name: "L1/the first local transaction sets the isolation level", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(serializable("a", isSerializable(c, "a", x)...), serializable("a", Query("a", "SELECT 1")), Begin("a", Query("a", "SELECT 1"))).OK()
	}},
	{Name: "L1/a stricter isolation level after the first statement is an error", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(x.Add(1), serializable("a", x.Add(1))).Fails("rollback-only", "isolation")
		c.Request(x.Read(), Try(serializable("a", x.Add(1)))).Fails("rollback-only")
	}},
	{Name: "L1/a read after a lock does not use the snapshot of an earlier read", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		c.Request(lockThenRead(c)...).OK("99")
	}},
	{Name: "L1/a transaction does not inherit a level below the session's", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		// A library that does not take BEGIN as a text refuses it, which is safe too.
		weaker := OnConnection("a", Exec("a", "BEGIN ISOLATION LEVEL READ UNCOMMITTED"), Query("a", "SELECT 1"), Exec("a", "COMMIT"))
		c.Request(weaker, Begin("a", c.Row("a").Add(1))).Fails("rollback-only")
	}},
	{Name: "L1/outside a run the pool works as before", Run: func(c *C) {
		x := c.Row("a")
		y := c.AbsentRow("a")
		c.Script(x.Add(1), c.Then(func() { x.Is(101) }), Begin("a", x.Add(2), c.Then(func() { x.Is(101) })), rolledBack("a", x.Add(4)), y.Insert(7),
			serializable("a", isSerializable(c, "a", x)...), Fail(500)).Fails("other", "failed on purpose")
		x.Is(103)
		y.Is(7)
	}},
	{Name: "L1/concurrent statements of a request run one at a time", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(Parallel(x.Exec(1), x.Exec(2), Query("a", x.Select()), x.Exec(4), Query("a", x.Select()), x.Exec(8))).OK()
		x.Is(115)
	}},
	{Name: "L1/a statement while rows are open does not hang", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		r := c.Request(Query("a", "SELECT 1 UNION ALL SELECT 2 UNION ALL SELECT 3", x.Add(1)))
		if r.Error.Kind == "" {
			r.OK("1", "2", "3")
			x.Is(103)
		} else {
			r.Fails(Any, "rows")
		}
	}},
	{Name: "L1/a local transaction that has written and is left open forbids the commit", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		c.Request(y.Add(1), x.Add(1), Begin("a", x.Add(2)).With("end", "nothing")).Fails("rollback-only")
		x.Is(100)
		y.Is(100)
	}},
	{Name: "L1/a local transaction that is left open after a function has written forbids the commit", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		c.Request(y.Add(1), Begin("a", credit(x, -1)).With("end", "nothing")).Fails("rollback-only")
	}},
	{Name: "L1/a local transaction that has only read may be left open", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(x.Add(1), Begin("a", Query("a", x.Select())).With("end", "nothing")).OK()
		x.Is(101)
	}},
	{Name: "L1/work that outlives its request is refused", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		ended, refused := c.Event("the request has ended"), c.Event("the late work has ended")
		never := Call(c.Listen(func(*Message) *Message { c.Error("a late call was sent"); return Reply(200, "none") }))
		check := c.Ask(func(_ int, soFar Report) []Step {
			defer refused.Set()
			c.Check(fmt.Sprint(soFar.Results) == "[no-transaction no-transaction no-transaction no-transaction]", "the late steps have yielded %q", soFar.Results)
			return nil
		})
		late := Op("background", c.Then(ended.Wait), Try(x.Add(2)), Try(y.Add(2)), Try(Begin("a", x.Add(2))), Try(never), check)
		c.Request(x.Add(1), c.InRun(1, late)).OK()
		ended.Set()
		refused.Wait()
		x.Is(101)
	}},
	{Name: "L1/a transaction function inside a run joins it", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(x.Add(1), Transaction(x.Add(2), x.Read()), c.Then(func() { x.Is(100) })).OK("103")
		x.Is(103)
	}},
	{Name: "L1/a nested transaction function may repeat the hold option of its run", Once: true, Run: func(c *C) {
		x := c.Row("a")
		c.Holding(Holding(c.Call(x.Add(1)))).OK()
		x.Is(101)
	}},
	{Name: "L1/a nested transaction function cannot raise the level after the first statement", Once: true, On: onPostgres, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(x.Add(1), Try(Transaction(x.Add(1)).With("isolation", "repeatable-read"))).Fails("rollback-only", "isolation")

		level := Query("a", "SELECT current_setting('transaction_isolation')")
		c.Transaction(Transaction(level).With("isolation", "repeatable-read")).OK("repeatable read")
	}},
	{Name: "L1/a nested transaction function does not begin in a run that has failed", Once: true, Run: func(c *C) {
		c.Transaction(Op("set_rollback_only"), Transaction(c.Never("the function runs"))).Fails("rollback-only")
	}},
	{Name: "L1/the caller gets the error of a nested transaction function unchanged", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(x.Add(1), Transaction(x.Add(2), Fail(402))).Fails("other", "failed on purpose")
		x.Is(100)

		// A conflict still takes precedence, and is retried.
		c.Transaction(Transaction(x.Add(1), c.InRun(1, c.Replies(409, "failed conflict")))).OK().Ran(4) // both functions, twice
		x.Is(101)
	}},
	{Name: "L1/a transaction function that fails inside a run forbids the commit", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		c.Request(Try(Transaction(c.Row("a").Add(1), Fail(500)))).Fails("rollback-only")
	}},
}

const mebibyte = 1 << 20

var responseCases = []Case{
	{Name: "L2/a status below 400 prepares", Layer: AdapterRule, Run: func(c *C) {
		for _, status := range []int{201, 303} {
			x := c.Row("a")
			run := c.NewRun()
			r := run.Call(x.Add(1), Fail(status))
			c.Check(r.Status == status, "%v", r.Message)
			run.Commit(1)
			x.Is(101)
		}
	}},
	{Name: "L2/a status from 400 rolls back", Layer: AdapterRule, Run: func(c *C) {
		for _, status := range []int{400, 404, 500} {
			run := c.NewRun()
			run.Call(c.Row("a").Add(1), Fail(status)).Answers(status, "none")
			c.Check(run.Prepared() == 0, "a branch is prepared after status %d", status)
		}
	}},
	{Name: "L2/a failed handler returns no receipts of its calls", Layer: ProtocolRule, Run: func(c *C) {
		run := c.NewRun()
		run.Call(c.Call(c.Row("b").Add(1)), Fail(500)).Answers(500, "none")
		run.Release()
	}},
	{Name: "L2/setRollbackOnly forbids the commit, even if the caller goes on", Layer: ProtocolRule, Run: func(c *C) {
		for _, veto := range []Step{Op("set_rollback_only"), Try(c.Call(c.Row("b").Add(1), Op("set_rollback_only")))} {
			c.Transaction(c.Row("a").Add(1), veto).Fails("rollback-only").Ran(1)
		}
	}},
	{Name: "L2/setRollbackOnly is an error outside a run, where it could undo nothing", Once: true, Run: func(c *C) {
		c.Script(Op("set_rollback_only")).Fails("no-transaction")
	}},
	{Name: "L2/a panic rolls back, also with open rows", Layer: AdapterRule, Run: func(c *C) {
		for _, panics := range []Step{Op("panic"), Query("a", "SELECT 1 UNION ALL SELECT 2", Op("panic")), Begin("a", Op("panic"))} {
			x, y := c.Rows()
			c.Transaction(y.Add(1), c.Call(x.Add(1), panics)).Fails(Any)
			x.Unlocked()
			y.Unlocked()
			r, err := c.App.Post(c.Context(), "/run", nil, Transaction(c.Call(y.Add(1)), x.Add(1), panics))
			c.Check(err != nil || r.Status == 500, "the panic of a caller is lost: %v", r.Message)
		}
	}},
	{Name: "L2/a panic after the status rolls back", Layer: AdapterRule, Run: func(c *C) {
		c.Transaction(c.Call(c.Row("a").Add(1), WriteResponse(10), Op("panic"))).Fails(Any)
	}},
	{Name: "L2/cancellation of a handler rolls back", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		ctx, cancel := context.WithCancel(c.Context())
		defer cancel()
		_, err := c.App.Post(ctx, "/run", c.NewRun().Header(), x.Add(1), c.Then(cancel), Try(Sleep(Timeout)))
		c.Check(err != nil, "the request has succeeded")
	}},
	{Name: "L2/the response is held until the handler returns", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewRun()
		run.Call(x.Add(1), WriteResponse(mebibyte/2), x.Add(2)).OK()
		run.Commit(1)
		x.Is(103)
	}},
	{Name: "L2/a flush prepares, and later statements fail", Layer: AdapterRule, Run: func(c *C) {
		preparesEarly(c, WriteResponse(10).With("flush", true))
	}},
	{Name: "L2/a response over 1 MiB prepares, and later statements fail", Layer: AdapterRule, Run: func(c *C) {
		preparesEarly(c, WriteResponse(mebibyte+mebibyte/4))
	}},
	{Name: "L2/a large response passes through two services", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(c.Call(x.Add(1), c.Call(y.Add(1), WriteResponse(4*mebibyte)), WriteResponse(4*mebibyte))).OK()
		x.Is(101)
		y.Is(101)
	}},
	{Name: "L2/the databases of a request are prepared and settled concurrently", Layer: AdapterRule, Run: endsBranchesConcurrently},
	{Name: "L2/a failed prepare replaces the response", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		table := Unique("deferred")
		run := c.NewRun()
		c.A.Define(c, "CREATE TABLE "+table+" (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
		r := run.Call(c.Row("b").Add(1), Exec("a", "INSERT INTO "+table+" VALUES (1), (1)"))
		c.Check(r.Status == 500 && strings.Contains(string(r.Body), table) && !strings.Contains(string(r.Body), `"results"`), "want status 500 with the reason, got %v", r.Message)
		c.Check(!strings.Contains(r.Receipts(), "="), "a failed request has receipts: %v", r.Message)
		run.Release()
	}},
}

func preparesEarly(c *C, send Step) {
	x, y := c.Rows()
	run := c.NewRun()
	r := run.Call(x.Add(1), send, Try(x.Add(2)), Try(y.Add(2))).OK(Any, Any)
	c.Check(len(r.Results) == 2 && r.Results[0] != "ok" && r.Results[1] != "ok", "statements after the prepare: %v", r.Message)
	run.Commit(1)
	x.Is(101)
}

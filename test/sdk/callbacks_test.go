package sdk

import (
	"slices"
	"strings"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// then returns steps with further ones at their end.
func then(steps []Step, further ...Step) []Step { return slices.Concat(steps, further) }

// followsLocalTransactions reports whether callbacks outside a run can see the variant's local transactions.
func followsLocalTransactions(variant string) bool {
	frameworks := []string{"django+", "sqlalchemy", "jpa+", "jdbctemplate+", "typeorm+", "knex+", "prisma+", "prisma8+"}
	return slices.ContainsFunc(frameworks, func(name string) bool { return strings.Contains(variant, name) })
}

// advanceOutcomeClock puts the clock that branch_outcome reads in database a ten minutes ahead, for one run only. That is
// what a service finds after its machine was suspended.
func advanceOutcomeClock(c *C, run *Run) {
	var definition, clock, advanced string
	if c.Engine.IsPostgres() {
		definition = c.A.Column(c, "SELECT pg_get_functiondef('concordat.branch_outcome'::regproc)")[0]
		clock = "clock_timestamp()"
		advanced = " + starts_with(branch, '" + run.ID + ":')::int * interval '10 minutes'"
	} else {
		var unused any
		routines := "concordat_" + c.A.Name
		c.Must(c.A.QueryRow("SHOW CREATE PROCEDURE "+routines+".concordat_branch_outcome").Scan(&unused, &unused, &definition, &unused, &unused, &unused))
		c.A.Do(c, "DROP PROCEDURE "+routines+".concordat_branch_outcome")
		definition = strings.Replace(definition, "PROCEDURE ", "PROCEDURE "+routines+".", 1)
		clock = "SYSDATE(3)"
		advanced = " + INTERVAL IF(name LIKE '" + run.ID + ":%', 10, 0) MINUTE"
	}
	c.A.Do(c, strings.Replace(definition, clock, clock+advanced, 1))
}

const onLambda = "AWS_LAMBDA_FUNCTION_NAME=orders"

var callbackCases = []Case{
	{Name: "L7/on AWS Lambda, a service's callback is refused and a caller's runs", Layer: ProtocolRule, Run: func(c *C) {
		app, x := c.StartApp(c.Pools, onLambda), c.Row("a")
		for _, callback := range []Step{AfterCommit(c.Never("the callback runs")), AfterRollback(c.Never("the callback runs"))} {
			c.Transaction(Call(app.URL+"/run", x.Add(1), Try(callback))).FailsWith("rollback-only", "lambda-callback")
			x.Unlocked()
		}

		c.Transaction(Call(app.URL+"/run", x.Add(1))).OK()
		c.PostTo(app, "/run", nil, Transaction(x.Add(2), AfterCommit(x.Add(4)))).OK()
		x.Is(107)
	}},
	{Name: "L7/a service's callback runs on a managed instance of AWS Lambda", Once: true, Thorough: true, Run: func(c *C) {
		app, x := c.StartApp(c.Pools, onLambda, "AWS_LAMBDA_INITIALIZATION_TYPE=lambda-managed-instances"), c.Row("a")
		c.Transaction(Call(app.URL+"/run", x.Add(1), AfterCommit(x.Add(2)))).OK()
		c.Eventually("the callback has run", func() bool { return x.Balance() == 103 })
		x.Is(103)
	}},
	{Name: "L7/a background job that follows the advice finds the row of its request", Layer: ProtocolRule, On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		c.UseStrict()
		c.Request(Op("lost", c.Row("strict").Exec(1))).Fails(Any, "For a background job", "only the queue survives a crash")

		// Outside work runs too early to find the row, so its update is lost.
		x := c.AbsentRow("a")
		c.Request(x.Insert(100), Outside(x.Exec(1)), AfterCommit(x.Exec(10))).OK()
		x.Unlocked()
		c.Eventually("the job has run", func() bool { return x.Balance() >= 110 }) // a service learns of the commit later
		x.Is(110)
	}},
	{Name: "L7/rollback callbacks run once and in order after a failure, and not after a commit", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		j := &journal{c: c}
		work := slices.Concat(j.both("first"), []Step{x.Add(1)}, j.both("second"))

		c.Request(then(work, Fail(500))...).Fails(Any)
		c.Check(c.InService || len(j.read()) == 2, "the caller has returned before its callbacks")
		j.becomes("first rolled back", "second rolled back")

		c.Request(work...).OK()
		j.becomes("first committed", "second committed")
		x.Is(101)
	}},
	{Name: "L7/a rollback callback runs after a panic", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		j := &journal{c: c}
		work := then(j.both("it"), x.Add(1), Op("panic"))
		if c.InService {
			work = []Step{c.Call(work...)}
		}
		_, _ = c.App.Post(c.Context(), "/run", nil, Transaction(work...)) // some servers close the connection
		j.becomes("it rolled back")
	}},
	{Name: "L7/a rollback callback's statements commit by themselves", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		done := c.Event("the callback has run")
		c.Request(x.Add(1), AfterRollback(Try(x.Add(2)), c.Then(done.Set)), Fail(500)).Fails(Any)
		done.Wait()
		x.Is(102)
	}},
	{Name: "L7/a callback can write after its request has ended, also on a strict pool", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		c.UseStrict()
		x := c.Row("a")
		y := c.Row("strict")
		done := c.Event("the callback has run")
		c.Request(x.Add(1), AfterCommit(Try(y.Exec(2)), c.Then(done.Set))).OK()
		done.Wait()
		x.Is(101)
		y.Is(102)
	}},
	{Name: "L7/a service's rollback callback waits for the decision, even if it only read", Layer: DatabaseRule, Run: func(c *C) {
		run := c.NewRun()
		j := &journal{c: c}
		run.Call(c.Row("a").Read(), AfterRollback(j.note("rolled back"))).OK()
		j.becomes()
		run.Release()
		j.becomes("rolled back")
	}},
	{Name: "L7/a missing marker runs no callback once the watch is over by the database's clock", Layer: DatabaseRule, Alone: true, Run: func(c *C) {
		late := c.NewRun()
		timely := c.NewRun()
		j := &journal{c: c}
		advanceOutcomeClock(c, late)

		for _, run := range []*Run{late, timely} {
			x := c.Row("a")
			run.Call(then(j.both(run.ID), x.Add(1))...).OK()
			run.Release()
			x.Unlocked()
		}
		j.becomes(timely.ID + " rolled back")
	}},
	{Name: "L7/each run that is retried has its rollback callbacks", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		j := &journal{c: c}
		c.Transaction(then(j.both("run"), x.Add(1), j.note("work"), c.InRun(1, c.Replies(409, "failed conflict")))...).OK()
		j.becomes("work", "run rolled back", "work", "run committed")
		x.Is(101)
	}},
	{Name: "L7/an abort and a rejected Submit run the rollback callbacks", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		j := &journal{c: c}
		work := then(j.both("it"), x.Add(1))

		rejecting := proxy(c, on{submit: func(int, *Message) *Message { return rejection(403, "PERMISSION_DENIED", "FAIL") }})
		rejecting.transaction(work...).Fails("cluster")
		j.becomes("it rolled back")

		c.Transaction(then(work, Payload(kv, `{"ops": [{"op": "no such operation"}]}`))...).Fails("aborted")
		j.becomes("it rolled back")
	}},
	{Name: "L7/what a local transaction has rolled back stays so after the commit", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		j := &journal{c: c}
		c.Request(
			rolledBack("a", then([]Step{x.Add(10)}, j.both("first")...)...),
			Begin("a", then([]Step{x.Add(1)}, j.both("second")...)...),
		).OK()
		j.becomes("first rolled back", "second committed")
		x.Is(101)
	}},
	{Name: "L7/the framework's own hook learns that the run has undone a local commit", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		j := &journal{c: c}
		work := Begin("a", x.Add(1), AfterRollback(j.note("rolled back")).With("framework", true))
		if c.InService {
			work = c.Call(work)
		}

		c.Transaction(work, Fail(500)).Fails("other")
		j.becomes("rolled back")
		c.Transaction(work).OK()
		j.becomes()
		x.Is(101)
	}},
	{Name: "L7/a hold runs the rollback callbacks of a failed call, of a lost one, and of all when it is dropped", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		j := &journal{c: c}
		work := func(name string) []Step { return then(j.both(name), x.Add(1)) }
		after := func(entries ...string) Step { return c.Then(func() { j.becomes(entries...) }) }

		c.Holding(
			c.Call(work("kept")...),
			Try(c.Call(then(work("failed"), Fail(404))...)), after("failed rolled back"),
			Try(lostResponse(c, c.App, work("lost")...)),
			c.Call(x.Read()), after("lost rolled back"),
		).OK()
		j.becomes("kept committed")
		x.Is(101)

		c.Holding(c.Call(work("first")...), c.Call(work("second")...), Fail(500)).Fails("other")
		j.becomes("first rolled back", "second rolled back")
	}},
	{Name: "L7/outside a run, callbacks follow a local transaction that the library can see", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		j := &journal{c: c}
		c.Script(j.both("alone")...).OK()
		j.becomes("alone committed")

		work := slices.Concat([]Step{x.Add(1)}, j.both("it"), []Step{j.note("work")})
		c.Script(rolledBack("a", work...)).OK()
		if !followsLocalTransactions(c.Variant) {
			j.becomes("it committed", "work") // as the documents warn
			return
		}
		j.becomes("work", "it rolled back")

		c.Script(Begin("a", work...)).OK()
		j.becomes("work", "it committed")
		x.Is(101)
		if strings.Contains(c.Variant, "jpa+") { // its savepoints are those of JDBC, which Spring does not see
			return
		}

		c.Script(rolledBack("a", x.Add(1), Begin("a", work...), j.note("released"))).OK()
		j.becomes("work", "released", "it rolled back")

		c.Script(Begin("a", x.Add(1), rolledBack("a", work...))).OK()
		j.becomes("work", "it rolled back")
		x.Is(102)
	}},
	{Name: "L7/no callback runs if a service asks only after the marker of a commit is gone", Once: true, Thorough: true, Run: func(c *C) {
		x := c.Row("a")
		j := &journal{c: c}
		service := c.StartApp(c.Pools)
		c.PostTo(service, "/run", nil, Transaction(x.Read())).OK() // loads its code

		run := c.NewRun().With(*Short, *Short)
		run.App = service
		run.Call(then(j.both("it"), x.Add(1))...).OK()
		c.Must(service.Pause())
		run.Commit(1)
		x.Is(101)

		restart := c.SuspendTimeout()
		time.Sleep(time.Minute) // paces: the database keeps the marker for that long after the timeout
		restart()
		markers := c.Dialect("concordat.marker", "concordat_"+c.A.Name+".concordat_marker")
		c.Eventually("the marker is gone", func() bool {
			return len(c.A.Column(c, "SELECT branch FROM "+markers+" WHERE branch LIKE '%"+run.ID+":%'")) == 0
		})

		service.Resume()
		_ = service.Stop(Timeout) // it waits for its callbacks
		j.becomes()
	}},
}

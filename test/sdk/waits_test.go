package sdk

import (
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A route returns a transaction that does its first work, pauses, and then does its second work in another database.
type route func(c *C, first, pause, second Step) Step

func inOwnPools(_ *C, first, pause, second Step) Step { return Transaction(first, pause, second) }

func throughServices(c *C, first, pause, second Step) Step {
	return Transaction(c.Call(first), pause, c.Call(second))
}

func throughHolds(c *C, first, pause, second Step) Step {
	return throughServices(c, first, pause, second).With("hold", true)
}

// cross lets two transactions lock a row in each database in opposite order. The older adds 1, and the younger 10.
func cross(c *C, route route, retries int, p *nodeProxy) (older, younger Result, x, y *Row) {
	x, y = c.Rows()
	hasX, hasY := c.Event("the older transaction has its first row"), c.Event("the younger transaction has its first row")
	inParallel(func() {
		defer hasX.Set()
		older = c.Script(route(c, x.Add(1), c.Then(func() { hasX.Set(); hasY.Wait() }), y.Add(1)).With("max_retries", retries))
	}, func() {
		defer hasY.Set()
		hasX.Wait()
		Linger() // ages are compared in units of 16 ms
		younger = c.Script(p.with(route(c, y.Add(10), c.Then(hasY.Set), x.Add(10)).With("max_retries", retries)))
	})
	return older, younger, x, y
}

// hasOneVictim asserts how a deadlock across databases ends, with and without retries.
func hasOneVictim(route route) func(*C) {
	return func(c *C) {
		inParallel(func() {
			p := proxy(c, nil)
			older, younger, x, y := cross(c, route, 0, p)
			older.OK().Ran(1)
			younger.FailsWith("conflict", "deadlock", "concordat tx explain "+younger.Error.ID).Ran(1)
			p.lastReport(report).failed(c, "DEADLOCK", c.A.Participants[0])
			x.Becomes(101)
			y.Becomes(101)
		}, func() {
			older, younger, x, y := cross(c, route, 100, proxy(c, nil))
			c.Check(older.OK().Runs+younger.OK().Runs > 2, "neither transaction was retried")
			x.Becomes(111)
			y.Becomes(111)
		})
	}
}

var waitCases = []Case{
	{Name: "L5/a deadlock across databases has one victim, which may be retried", Run: hasOneVictim(inOwnPools)},
	{Name: "L5/a deadlock through services has one victim, which may be retried", Layer: DatabaseRule, Run: hasOneVictim(throughServices)},
	{Name: "L5/a deadlock through holds has one victim, which may be retried", Layer: DatabaseRule, Run: hasOneVictim(throughHolds)},

	{Name: "L5/a run without retries outwaits an ordinary transaction", Layer: DatabaseRule, Run: func(c *C) {
		x, release := lockedRow(c, "a")
		points, releasePoints := lockedRow(c, "a")
		patient, tolerant := c.NewRun().With(Timeout, briefest), c.NewRun().With(Timeout, briefest)
		addPoints := swallowing(c, points.Update(1))
		answered := c.Go(func() { inParallel(func() { patient.Call(x.Exec(1)).OK() }, func() { tolerant.Call(addPoints).OK() }) })
		x.Awaited(1)

		// By the time that the agent has ended this later wait, it has seen the others outlast their lock wait.
		other, _ := lockedRow(c, "a")
		c.NewRun().WithWaits("limited", time.Second).Call(Try(other.Exec(1))).Answers(409, connectionLost)
		release()
		releasePoints()

		answered()
		patient.Commit(1)
		tolerant.Commit(1)
		x.Is(101)
		points.Is(101)
	}},
	{Name: "L5/a cycle through a mutex of the application ends after the lock wait", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		var other Result // it has the mutex until it ends
		needsMutex := c.Then(func() { other = c.Script(WithoutRetries(x.Add(10)).With("timeout", 2**Short)) })
		c.Script(WithoutRetries(x.Add(1), needsMutex)).OK()
		other.FailsWith("conflict", "lock-timeout")
		x.Is(101)
	}},
	{Name: "L5/a run that may be retried frees its connection, and commits after a lock that outlasts its timeout", Layer: DatabaseRule, Run: func(c *C) {
		c.UseStrict()
		x, release := lockedRow(c, "strict")
		began := time.Now()
		committed := c.Go(func() {
			r := c.Script(Transaction(x.Exec(1)).With("timeout", *Short)).OK()
			c.Check(r.Runs > 1, "%v", r.Message)
		})

		x.Awaited(1)
		c.Script(Outside(Query("strict", x.Select()))).OK("100")
		c.Eventually("the first run's timeout has passed", func() bool { return time.Since(began) > *Short })
		release()
		committed()
		x.Is(101)
	}},
	{Name: "L5/a lost session is retried on another connection, even if its error is caught", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		identify, end := endSession(c)
		lose := c.InRun(1, append(identify, c.Then(func() { end(); x.Unlocked() }), Try(x.Add(10)))...)
		c.Request(x.Add(1), lose).OK().Ran(2)
		x.Is(101)
	}},
}

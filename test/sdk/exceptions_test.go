package sdk

import . "github.com/concordat-tx/concordat/test/sdk/harness"

// The framework's error handler answers the exception of the step "throw" with status 200.
var exceptionCases = []Case{
	{Name: "L2/a handled exception fails no run if the request has only read", Run: func(c *C) {
		x, y := c.Rows()
		throw := Op("throw")
		c.Transaction(c.Call(x.Read(), throw), c.Call(Begin("a", x.Read(), throw)), c.Call(c.Call(y.Read()), throw), c.Call(x.Add(1))).OK("handled")
		x.Is(101)

		// The writes of other calls in the hold do not count, and stay.
		c.Holding(c.Call(x.Read(), throw), c.Call(x.Add(1)), c.Call(x.Read(), throw), c.Call(x.Add(1))).OK("handled")
		x.Is(103)
	}},
	{Name: "L2/a handled exception keeps the protection of its reads", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(protectedCall(c, x.Read(), Op("throw")), c.Call(x.Add(1))).Fails("second-call")
	}},
	{Name: "L2/a handled exception fails the run if the request has anything to commit", Run: func(c *C) {
		for _, transaction := range []func(...Step) Result{c.Transaction, c.Holding} {
			for _, work := range []Step{c.Row("a").Add(1), credit(c.Row("a"), 1), c.Call(c.Row("b").Add(1))} {
				transaction(Try(c.Call(c.Row("a").Read(), work, Op("throw")))).FailsWith("rollback-only", "handler-failed")
			}
		}
	}},
	{Name: "L2/a handled exception fails the run if the request wrote to a foreign table", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		table, _ := foreignTable(c)
		c.Transaction(Try(c.Call(insertByFunction(c, table), Op("throw")))).FailsWith("rollback-only", "handler-failed")
	}},
	{Name: "L2/a handled exception fails the run if the request has a callback", Layer: AdapterRule, Run: func(c *C) {
		c.Transaction(Try(c.Call(c.Row("a").Read(), AfterCommit(c.Never("the callback runs")), Op("throw")))).FailsWith("rollback-only", "handler-failed")
	}},
}

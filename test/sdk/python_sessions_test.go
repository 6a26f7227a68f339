package sdk

import . "github.com/concordat-tx/concordat/test/sdk/harness"

// reconnect calls a method with which a driver for MySQL may replace its session. Its result is the session's id.
func reconnect(db, method string, args ...any) Step {
	return Step{"op": "reconnect", "db": db, "method": method, "args": append([]any{}, args...), "steps": nil, "proxy": false, "sql": ""}
}

// pingAfterKill kills the session, pings with reconnect=True, and adds 2 to the row on the driver's connection.
func pingAfterKill(c *C, db string, x *Row) Step {
	kill := c.Ask(func(_ int, soFar Report) []Step {
		c.A.Do(c, "KILL "+soFar.Last())
		x.Unlocked()
		return nil
	})
	return reconnect(db, "ping", true).With("steps", []Step{kill}).With("sql", x.Update(2))
}

var pythonSessionCases = []Case{
	{Name: "Python/sessions: no statement commits by itself after a ping that may reconnect", On: []Engine{MySQL, MariaDB}, BothRoles: true, Run: func(c *C) {
		for _, proxy := range []bool{true, false} {
			x := c.Row("a")
			c.Script(WithoutRetries(c.InRole(x.Add(1), Try(pingAfterKill(c, "a", x).With("proxy", proxy)), Try(x.Add(4)), Try(x.Add(8)))...)).Fails(Any)
			x.Is(100)

			c.Request(x.Add(1), reconnect("a", "ping", true).With("proxy", proxy), x.Add(2)).OK()
			x.Is(103)
		}
	}},
	{Name: "Python/sessions: the driver's connect does not replace the session of a branch", On: []Engine{MySQL, MariaDB}, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(x.Add(1), Try(reconnect("a", "connect").With("sql", x.Update(2))), x.Add(4)).OK()
		x.Is(105)
	}},
	{Name: "Python/sessions: a ping reconnects after the transaction", On: []Engine{MySQL, MariaDB}, Run: func(c *C) {
		c.UseStrict() // its pool has no second connection
		x := c.Row("strict")
		c.Script(Transaction(x.Exec(1)), pingAfterKill(c, "strict", x)).OK()
		x.Is(103)
	}},
}

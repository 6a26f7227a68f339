package sdk

import . "github.com/concordat-tx/concordat/test/sdk/harness"

// onJDBC returns a step that calls the connection of the enclosing step, in the pool a:
//
//	auto_commit    calls setAutoCommit with "on"
//	set_read_only  calls setReadOnly(true)
//	rollback       calls rollback
//	savepoint      runs steps in a savepoint with "name", and ends it as "end" says
//	prepare_early  prepares "sql", runs steps, and then executes the statement
func onJDBC(op string, steps ...Step) Step { return Op(op, steps...).With("db", "a") }

var javaReplayCases = []Case{
	{Name: "replay/a statement from before the run follows the auto-commit mode that the run has set", Layer: DatabaseRule, Only: "jdbc+*", Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		autoCommit := func(on bool) Step { return onJDBC("auto_commit").With("on", on) }
		addAfter := func(n int64, run Step) Step { return onJDBC("prepare_early", run).With("sql", x.Update(n)) }

		c.Script(OnConnection("a", addAfter(1, Transaction(y.Exec(1), autoCommit(false))), onJDBC("rollback"))).OK()
		x.Is(100)
		c.Script(OnConnection("a", autoCommit(false), onJDBC("rollback"), addAfter(2, Transaction(autoCommit(true), y.Exec(1))))).OK()
		x.Is(102)
		y.Is(102)
	}},
	{Name: "replay/a setting of a connection from before the run does not reach the pool", Layer: DatabaseRule, Only: "jdbc+*", On: []Engine{Postgres, MariaDB, MySQL}, Run: func(c *C) {
		x := c.Row("a")
		set := Exec("a", c.Dialect("SET app.tenant", "SET @tenant")+" = 'alice'")
		sessionID := Query("a", c.Dialect("SELECT pg_backend_pid()", "SELECT CONNECTION_ID()"))

		// The inner connection begins the branch, so the outer one keeps its own session and cannot take the branch's.
		id := c.Script(OnConnection("a", Transaction(OnConnection("a", x.Exec(1)), set, sessionID))).OK().Last()
		x.Is(101)
		sessions := c.Dialect("SELECT pid FROM pg_stat_activity WHERE pid = ", "SELECT id FROM information_schema.processlist WHERE id = ")
		c.Eventually("the changed session has ended", func() bool { return len(c.A.Column(c, sessions+id)) == 0 })
	}},
	{Name: "replay/a write stays if the driver only rejects its result", Only: "jdbc+*", On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		writes := []Step{prepared("a", x.Update(1)+" RETURNING id", "executeUpdate"), prepared("a", x.Update(2), "executeQuery")}
		c.Request(writes...).OK(c.Script(writes...).OK().Results...)
		x.Is(106)
	}},
	{Name: "replay/a read-only connection cannot write in auto-commit mode", Layer: DatabaseRule, Only: "jdbc+*", On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		write := OnConnection("a", onJDBC("set_read_only"), c.Row("a").Exec(1))
		if driverIgnoresFlag := *OldestSpring && c.Engine == MariaDB; !driverIgnoresFlag { // MariaDB Connector/J 3.4 does
			c.Script(write).Fails("other", "only")
		}
		c.Transaction(write).Fails("rollback-only", "read-only")
	}},
	{Name: "replay/only MySQL's driver rejects a savepoint in a read-only transaction", Only: "jdbc+*", On: []Engine{MySQL}, Run: func(c *C) {
		savepoint := Begin("a", c.Row("a").Read())
		program := Begin("a", savepoint).With("read_only", true)
		c.Script(program).Fails("other", "read-only")
		c.Transaction(program).OK("100")
	}},
	{Name: "replay/closing a connection after a rollback to a savepoint discards the earlier writes", Layer: DatabaseRule, Only: "jdbc+*", BothRoles: true, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		failedSavepoint := Try(Begin("a", Fail(500)))
		program := []Step{Try(Begin("a", x.Exec(1), failedSavepoint, Fail(500))), y.Exec(1)}

		c.Request(program...).OK(c.Script(program...).OK().Results...)
		x.Is(100)
		y.Is(102)
	}},
	{Name: "replay/a named savepoint of JDBC hides an older one with its name", Layer: DatabaseRule, Only: "jdbc+*", On: []Engine{Postgres, MariaDB}, Run: func(c *C) {
		for _, innerEnd := range []string{"commit", "rollback"} {
			savepoint := func(end string, steps ...Step) Step {
				return onJDBC("savepoint", steps...).With("name", "s").With("end", end)
			}
			program := func(r *Row) Step {
				return Begin("a", Try(savepoint("rollback", r.Exec(1), savepoint(innerEnd, r.Exec(2)))))
			}

			without, with := c.Row("a"), c.Row("a")
			c.Transaction(program(with)).OK(c.Script(program(without)).OK().Results...)
			want := without.Balance()
			without.Is(want)
			with.Is(want)
		}
	}},
}

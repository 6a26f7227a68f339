package sdk

import (
	"context"
	"fmt"
)

// setSession changes the one session of the strict pool until the case ends.
func setSession(c *C, set, reset string) {
	c.UseStrict()
	c.Script(Local(Exec("strict", set))).OK()
	c.Cleanup(func() {
		r, err := c.App.Post(context.Background(), "/run", nil, Local(Exec("strict", reset)))
		c.Check(err == nil && r.Status == 200, "%s: %v, %v", reset, r.Message, err)
	})
}

var settingCases = []Case{
	{Name: "L6/the session's isolation level applies", On: withSessions, BothRoles: true, Run: func(c *C) {
		setSession(c, c.Dialect("SET default_transaction_isolation = serializable", "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE"),
			c.Dialect("RESET default_transaction_isolation", "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
		c.Request(isSerializable(c, "strict", c.Row("strict"))...).OK()
	}},
	{Name: "L6/a shorter lock timeout of the session applies", On: withSessions, Run: func(c *C) {
		setSession(c, c.Dialect("SET lock_timeout = 2000", "SET innodb_lock_wait_timeout = 2"), c.Dialect("RESET lock_timeout", "SET innodb_lock_wait_timeout = DEFAULT"))
		c.Serve(lockTimeout(c, "strict")).OK("2000")
	}},
	{Name: "L6/the session goes back to the pool as the application left it", On: withSessions, BothRoles: true, Run: func(c *C) {
		setSession(c, c.Dialect("SET lock_timeout = 47000", "SET innodb_lock_wait_timeout = 47, lock_wait_timeout = 48, wait_timeout = 4900, @mine = 'kept'"),
			c.Dialect("RESET lock_timeout", "SET innodb_lock_wait_timeout = DEFAULT, lock_wait_timeout = DEFAULT, wait_timeout = DEFAULT"))
		settings := "SELECT concat_ws(' ', CONNECTION_ID(), @mine, @@innodb_lock_wait_timeout, @@lock_wait_timeout, @@wait_timeout, @@autocommit, @@pseudo_slave_mode"
		if c.Engine == MariaDB {
			settings += ", @@in_transaction, @@idle_transaction_timeout"
		}
		state := Local(Query("strict", c.Dialect("SELECT pg_backend_pid() || string_agg(setting, ' ' ORDER BY name) FROM pg_settings "+
			"WHERE name LIKE '%timeout' OR name LIKE '%isolation' OR name = 'synchronous_commit'", settings+")")))
		x, before := c.Row("strict"), c.Script(state).OK().Last()
		for _, steps := range [][]Step{{x.Exec(1), c.Replies(200, "none"), x.Exec(1)}, {x.Exec(1), Fail(500)}, {Query("strict", x.Select())}} {
			c.Request(steps...)
			c.Script(state).OK(before)
		}
		x.Is(102)
	}},
	{Name: "L6/a session without autocommit commits and rolls back", On: onInnoDB, BothRoles: true, Run: func(c *C) {
		x := c.Row("strict")
		before := c.Script(Local(Query("a", "SELECT CAST(@@autocommit AS CHAR)"))).OK(Any).Last()
		setSession(c, "SET autocommit = 0", "SET autocommit = "+before)
		state := Local(Query("strict", "SELECT CAST(@@autocommit AS CHAR)"))
		want := c.Script(state).OK(Any).Last()
		c.Request(x.Exec(1)).OK()
		x.Is(101)
		c.Request(x.Exec(1), Fail(500)).Fails("other")
		c.Script(state).OK(want)
	}},
	{Name: "L6/affected rows are counted as outside a run", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		guard := Exec("a", fmt.Sprintf("INSERT INTO accounts VALUES (%d, 0) ", x.ID)+c.Dialect("ON CONFLICT DO NOTHING", "ON DUPLICATE KEY UPDATE id = id"))
		c.Request(guard, x.Exec(0)).OK(c.Script(guard, x.Exec(0)).OK(Any, Any).Results...)
	}},
	{Name: "L6/a commit is synchronous even if the session's are not", On: []Engine{Postgres}, Run: func(c *C) {
		name := Unique("durable")
		c.A.Define(c, fmt.Sprintf(`CREATE TABLE %[1]s (n int);
			CREATE FUNCTION %[1]s() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN ASSERT current_setting('synchronous_commit') <> 'off'; RETURN NULL; END $$;
			CREATE CONSTRAINT TRIGGER at_prepare AFTER INSERT ON %[1]s INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION %[1]s()`, name))
		setSession(c, "SET synchronous_commit = off", "RESET synchronous_commit")
		c.Transaction(Exec("strict", "INSERT INTO "+name+" VALUES (1)")).OK()
	}},
}

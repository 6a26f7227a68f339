package sdk

import (
	"fmt"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// silentCases are about what a branch could change in its session without any error.
var silentCases = []Case{
	{Name: "L6/a pooled connection keeps the session lock that it had before a branch", On: withSessions, Run: func(c *C) {
		x, leader, other := c.Row("strict"), 7e6+Serial.Add(1), 7e6+Serial.Add(1)
		lock := func(key int64) Step {
			return Query("strict", fmt.Sprintf(c.Dialect("SELECT pg_try_advisory_lock(%d)::int", "SELECT GET_LOCK('%d', 0)"), key))
		}
		holders := func(key int64) string {
			return c.A.Column(c, fmt.Sprintf(c.Dialect("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = %d", "SELECT IS_USED_LOCK('%d') IS NOT NULL"), key))[0]
		}

		// A connection stays marked in MariaDB and MySQL, so this is a pool that no other case uses.
		app := replica(c)
		run := func(step Step) Result { return c.PostTo(app, "/run", nil, step) }
		run(Outside(lock(leader))).OK("1")
		defer run(Outside(Query("strict", fmt.Sprintf(c.Dialect("SELECT pg_advisory_unlock(%d)::int", "SELECT RELEASE_LOCK('%d')"), leader))))

		work := []Step{x.Exec(1)}
		if c.Engine.IsPostgres() {
			work = []Step{OnConnection("strict", lock(other), x.Exec(1), Query("strict", fmt.Sprintf("SELECT pg_advisory_unlock(%d)::int", other)))}
		}
		run(Transaction(append(work, Fail(500))...)).Fails(Any, "failed on purpose")
		run(Transaction(work...)).OK()
		x.Becomes(101)
		c.Eventually("the branches have released their own lock", func() bool { return holders(other) == "0" })
		c.Check(holders(leader) == "1", "the session has lost its lock")
	}},
	{Name: "L1/SET CONSTRAINTS ends with its local transaction", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		for _, run := range []func(...Step) Result{func(steps ...Step) Result { return c.Script(Outside(steps...)) }, c.Transaction} {
			table := func(mode string) (insert func(id int) Step, name string) {
				name = Unique("modes_")
				c.A.Define(c, "CREATE TABLE "+name+" (id int, n int UNIQUE DEFERRABLE INITIALLY "+mode+")")
				return func(id int) Step { return Exec("a", fmt.Sprintf("INSERT INTO %s VALUES (%d, 0)", name, id)) }, name
			}

			insert, name := table("DEFERRED")
			run(Begin("a", Exec("a", "SET CONSTRAINTS ALL IMMEDIATE"), insert(1)), Begin("a", insert(2), Exec("a", "DELETE FROM "+name+" WHERE id = 1"))).OK("1", "1")

			insert, _ = table("IMMEDIATE")
			run(Begin("a", Exec("a", "SET CONSTRAINTS ALL DEFERRED"), insert(1)), Try(Begin("a", insert(2)))).OK("other")
		}
	}},
}

// refusesHiddenNotification gives the database "a" a function that may notify.
func refusesHiddenNotification(c *C) {
	name := Unique("announce")
	c.A.Define(c, "CREATE FUNCTION "+name+"(really boolean) RETURNS int LANGUAGE plpgsql AS $$ BEGIN IF really THEN NOTIFY news; END IF; RETURN 1; END $$")
	defer c.A.Do(c, "DROP FUNCTION "+name)
	listStoredCode(c)

	c.Transaction(Query("a", "SELECT "+name+"(true)")).FailsWith("rollback-only", "cannot-prepare")
	c.Transaction(c.Call(Query("a", "SELECT "+name+"(true)"))).FailsWith("rollback-only", "cannot-prepare")
	c.Transaction(c.Call(Query("a", "SELECT "+name+"(false)"))).OK("1")

	run := c.NewRun()
	run.Call(Query("a", "SELECT 1")).OK("1")
	c.Check(len(run.Receipts) == 0, "a branch that has named no such function was prepared")
}

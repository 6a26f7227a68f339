package sdk

import (
	"fmt"
	"slices"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// sessionLockIsFreed waits until no session of the server has the lock with this number.
func sessionLockIsFreed(c *C, lock string) {
	c.Helper()
	holders := fmt.Sprintf(c.Dialect("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND classid = 0 AND objid = %s", "SELECT 1 - IS_FREE_LOCK('%s')"), lock)
	eventually.Within(c, *Free, "the session lock is free", func() bool { return c.B.Column(c, holders)[0] == "0" })
}

// lastsUntilCommit runs steps in a service. Afterwards the lock must be taken, and free after the global commit.
func lastsUntilCommit(c *C, db *Database, key string, steps ...Step) {
	c.Helper()
	run := c.NewRun()
	run.Call(steps...).OK()
	c.Check(advisoryLockIsTaken(c, db, key), "the lock has ended before the global commit:\n%s", outline(steps, "    "))

	run.Commit(1)
	c.Eventually("the lock is free after the commit", func() bool { return !advisoryLockIsTaken(c, db, key) })
}

var sessionLockCases = []Case{
	// With another key, a second call through a library in another language would go unnoticed.
	{Name: "L3/the library computes the key of the run's lock as the database would", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		const locksOfRun = `SELECT count(*)::text FROM pg_locks WHERE pid = pg_backend_pid() AND objsubid = 1
			AND (classid::bigint << 32 | objid::bigint) = concordat.lock_key(split_part(current_setting('concordat.branch'), ' ', 1))`

		for range 10 { // half of all keys are negative
			c.Request(Query("b", locksOfRun)).OK("1")
		}
	}},
	{Name: "L6/a session lock of MariaDB or MySQL is refused, also in a function", Layer: DatabaseRule, On: onInnoDB, BothRoles: true, Run: func(c *C) {
		for _, take := range []string{"SELECT GET_LOCK('%s', 0)", "SELECT take_lock(%s)"} {
			lock := Unique("")
			c.Request(Try(Query("b", fmt.Sprintf(take, lock)), c.Row("b").Add(1))).FailsWith("rollback-only", "session-lock")
			sessionLockIsFreed(c, lock)
		}
	}},
	{Name: "L6/a session lock that no text shows fails the run, and does not stay in the pool", Layer: DatabaseRule, On: onInnoDB, BothRoles: true, Run: func(c *C) {
		lock, view := Unique(""), Unique("locking")
		c.B.Define(c, fmt.Sprintf("CREATE VIEW %s AS SELECT take_lock(%s) AS taken", view, lock))
		take := Query("b", "SELECT taken FROM "+view)

		c.Request(take, c.Then(func() {}), Fail(500)).Fails(Any) // Then shows that the lock was taken
		sessionLockIsFreed(c, lock)

		for _, work := range []Step{c.Row("b").Add(1), c.Row("b").Read()} {
			c.Request(take, work).FailsWith("rollback-only", "session-lock")
			sessionLockIsFreed(c, lock)
		}
	}},
	{Name: "L6/a function's session lock stays on its connection in PostgreSQL, as the guide says", Layer: DatabaseRule, On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		c.UseStrict()
		hidden := Unique("")
		own := Unique("")
		x := c.Row("strict")
		inStrict := func(function string) Step { return advisory(function, own).With("db", "strict") }

		c.Request(Query("strict", "SELECT take_lock("+hidden+")"), x.Exec(1)).OK()
		x.Is(101)
		c.Check(advisoryLockIsTaken(c, c.A, hidden), "the lock has ended")

		// The next request that names an advisory lock finds it.
		c.Request(inStrict("lock"), x.Exec(1), inStrict("unlock")).FailsWith("rollback-only", "session-lock")
		sessionLockIsFreed(c, hidden)
	}},
	{Name: "L6/a statement's transaction lock lasts until the global commit, even in a branch that has not written", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		key := Unique("")
		y := c.Row("b")
		lock := advisory("xact_lock", key)

		lastsUntilCommit(c, c.B, key, Begin("b", lock))
		lastsUntilCommit(c, c.B, key, lock, plainRead(y), plainRead(y))

		// Only the first call of this hold shows the lock.
		run := c.NewHoldingRun()
		run.Call(Begin("b", lock)).OK()
		run.Call(y.Read()).OK()
		run.End("prepare").OK()
		c.Check(advisoryLockIsTaken(c, c.B, key), "the lock has ended before the hold's commit")
		run.Commit(1)
	}},
	{Name: "L6/a function's transaction lock lasts until the global commit only in a branch that writes", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		key := Unique("")
		function := Unique("lock_order")
		y := c.Row("b")
		c.B.Define(c, "CREATE FUNCTION "+function+"() RETURNS text LANGUAGE sql AS 'SELECT pg_advisory_xact_lock("+key+")::text'")
		lock := Begin("b", Query("b", "SELECT "+function+"()"))

		lastsUntilCommit(c, c.B, key, lock, y.Add(1))

		// The guide says that it ends early in a branch that only reads, and in a read beside a writer.
		c.Serve(lock).OK().Answers(200, "none")
		c.Check(!advisoryLockIsTaken(c, c.B, key), "a branch that only read has kept the lock")

		hasEnded := c.Then(func() { c.Check(!advisoryLockIsTaken(c, c.B, key), "a read beside a writer has kept the lock") })
		flush := y.Read() // a library may send the rollback of that read only with its next statement
		c.Transaction(Begin("b", y.Add(1), separate(lock)), flush, hasEnded).OK()
		y.Is(102)
	}},
	{Name: "L6/a session lock that the request releases lasts until the global commit", On: onPostgres, Run: func(c *C) {
		for _, key := range []string{Unique(""), Unique("-900000000000"), Unique("-7, -")} {
			for _, mode := range []string{"", "_shared"} {
				y := c.Row("b")
				lastsUntilCommit(c, c.B, key, advisory("lock"+mode, key), Begin("b", y.Add(1)), advisory("unlock"+mode, key))
				y.Is(101)
			}
		}

		key := Unique("")
		lock, unlock := advisory("lock", key), advisory("unlock", key)
		lastsUntilCommit(c, c.B, key, lock, unlock)
		lastsUntilCommit(c, c.B, key, lock, lock, unlock, unlock, lock, unlock)
		lastsUntilCommit(c, c.B, key, lock, advisory("unlock_all", ""))
		lastsUntilCommit(c, c.B, key, Query("b", "SELECT pg_try_advisory_lock("+key+")::text"), unlock)
	}},
	{Name: "L6/a session lock outlasts rollbacks to savepoints", On: onPostgres, Run: func(c *C) {
		key := Unique("")
		y := c.Row("b")
		lock, unlock := advisory("lock", key), advisory("unlock", key)

		for _, steps := range [][]Step{
			{lock, rolledBack("b", y.Add(10)), y.Add(1), unlock},
			{rolledBack("b", lock), y.Add(1), unlock},
			{lock, y.Add(1), rolledBack("b", unlock)},
			{Begin("b", rolledBack("b", lock, y.Add(10), unlock), y.Add(1))},
			{Try(Begin("b", lock, y.Insert(7))), y.Add(1), unlock},
			{Try(Begin("b", lock, unlock, y.Insert(7))), y.Add(1)},
			{rolledBack("b", lock, separate(Begin("b", y.Add(1))), unlock)}, // a connection only for the lock
		} {
			lastsUntilCommit(c, c.B, key, steps...)
		}
		y.Is(107)
	}},
	{Name: "L6/a session lock lets concurrent transactions hand out distinct numbers", On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		const transactions = 4
		key, table := Unique(""), Unique("addresses")
		c.B.Define(c, "CREATE TABLE "+table+" (n bigint)")
		allocate := Exec("b", fmt.Sprintf("INSERT INTO %[1]s SELECT coalesce(max(n), 0) + 1 FROM %[1]s", table))

		// The pause between the unlock and the commit is where another transaction would read too early.
		Concurrently(transactions, func(int) { c.Request(advisory("lock", key), Begin("b", allocate), advisory("unlock", key), pause).OK() })
		numbers := c.B.Column(c, "SELECT n FROM "+table+" ORDER BY n")
		c.Check(strings.Join(numbers, " ") == "1 2 3 4", "the numbers are %q", numbers)
	}},
	{Name: "L6/a session lock that cannot last until the global commit fails the run, and is released", Layer: DatabaseRule, On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		key := Unique("")
		y := c.Row("b")
		lock, unlock := advisory("lock", key), advisory("unlock", key)

		for _, refused := range []struct {
			says  string
			steps []Step
		}{
			{"still held", []Step{lock}},
			{"still held", []Step{lock, y.Add(1)}},
			{"still held", []Step{y.Add(1), lock}},
			{"still held", []Step{lock, lock, y.Add(1), unlock}},
			{"ended before", []Step{rolledBack("b", lock, advisory("unlock_all", "")), Begin("b", lock, y.Add(1), unlock)}},
			{"ended before", []Step{rolledBack("b", lock, unlock, unlock)}},
			{"as separate statements", []Step{Exec("b", fmt.Sprintf("DO $$ BEGIN PERFORM pg_advisory_lock(%[1]s); PERFORM pg_advisory_unlock(%[1]s); END $$", key))}},
			{"snapshot", []Step{serializable("b", lock, y.Add(1), unlock)}},
			{"overlap", []Step{Begin("b", lock, separate(Begin("b", lock, unlock)), unlock)}},
		} {
			c.Request(Try(refused.steps...)).Fails("rollback-only", refused.says)
			sessionLockIsFreed(c, key)
		}
	}},
	{Name: "L6/a failed request releases its session locks", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		key := Unique("")
		y := c.Row("b")
		locked := []Step{advisory("lock", key), y.Add(1)}

		for _, rest := range [][]Step{{Fail(500)}, {advisory("unlock", key), Fail(500)}, {Try(c.Replies(500, "failed rollback-only")), advisory("unlock", key)}} {
			c.Request(slices.Concat(locked, rest)...).Fails(Any)
			sessionLockIsFreed(c, key)
		}
	}},
	{Name: "L6/a session lock from before the request stays", Layer: DatabaseRule, On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		key := Unique("")
		SetSession(c, "DO 'BEGIN PERFORM pg_advisory_lock("+key+"); END'", "DO 'BEGIN PERFORM pg_advisory_unlock("+key+"); END'") // as a connect hook would
		x := c.Row("strict")

		c.Request(x.Exec(1), Fail(500)).Fails("other", "failed on purpose")
		c.Check(advisoryLockIsTaken(c, c.A, key), "a failed request has released the lock")

		c.Request(x.Exec(1)).OK()
		c.Request(plainRead(x)).OK("101")
		c.Check(advisoryLockIsTaken(c, c.A, key), "a successful request has released the lock")
		x.Is(101)
	}},

	{Name: "H3/a session lock of one call lasts until the hold commits", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		key := Unique("")
		y := c.Row("b")
		lock, unlock := advisory("lock", key), advisory("unlock", key)
		stillTaken := c.Then(func() { c.Check(advisoryLockIsTaken(c, c.B, key), "the lock has ended with its call") })

		c.Holding(c.Call(lock, y.Add(1), unlock), Try(c.Call(lock, y.Add(10), unlock, Fail(422))), stillTaken, c.Call(y.Add(2))).OK()
		y.Is(103)
		sessionLockIsFreed(c, key)
	}},
}

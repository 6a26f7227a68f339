package sdk

import (
	"fmt"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// locksInStoredCode gives the database "a" a function that locks a row, and reaches it in statements that look like reads.
func locksInStoredCode(c *C) {
	x := c.Row("a")
	locked, outer, plain, view := Unique("locked"), Unique("outer"), Unique("plain"), Unique("view")
	define := func(name, query string) {
		c.A.Define(c, fmt.Sprintf(c.Dialect(
			"CREATE FUNCTION %s() RETURNS bigint LANGUAGE plpgsql AS $$ BEGIN RETURN (%s); END $$",
			"CREATE FUNCTION %s() RETURNS bigint READS SQL DATA RETURN (%s)"), name, query))
	}
	define(locked, x.Select()+" FOR UPDATE")
	define(outer, "SELECT "+locked+"()")
	define(plain, x.Select())
	c.A.Define(c, "CREATE VIEW "+view+" AS SELECT "+outer+"() AS balance")
	listStoredCode(c)
	defer func() {
		c.A.Do(c, "DROP VIEW "+view)
		for _, name := range []string{outer, locked, plain} {
			c.A.Do(c, "DROP FUNCTION "+name)
		}
		listStoredCode(c)
	}()

	for _, query := range []string{"SELECT " + locked + "()", "SELECT " + strings.ToUpper(outer) + " /* */ ()", "SELECT balance FROM " + view} {
		run := c.NewRun()
		run.Call(Query("a", query)).OK("100")
		c.Check(x.Locked(), "the lock of %s has ended with the request", query)
		run.Commit(1)
		x.Unlocked()
	}

	// Any other read needs no prepare, so a second call may follow it.
	c.Transaction(c.Call(Query("a", "SELECT "+plain+"() AS "+locked)), c.Call(x.Exec(1))).OK("100", "1")
	x.Is(101)
}

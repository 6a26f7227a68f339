package sdk

import (
	"fmt"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// setStringMode makes the session of the strict pool treat a backslash in a string as its database does not by default.
func setStringMode(c *C) {
	if c.Engine == Postgres {
		SetSession(c, "SET standard_conforming_strings = off", "RESET standard_conforming_strings")
	} else {
		SetSession(c, "SET SESSION sql_mode = CONCAT(@@sql_mode, ',NO_BACKSLASH_ESCAPES')", "SET SESSION sql_mode = DEFAULT")
	}
}

// readsAsTheServerDoes sends statements that are valid in either mode. The wrong mode would find a COMMIT in the first,
// and miss the lock of the second.
func readsAsTheServerDoes(c *C, backslashEscapes bool) {
	text, lock := `'a\''; commit -- '`, `'a\' FOR UPDATE -- '`
	if backslashEscapes {
		text, lock = `'a\'; commit -- '`, `'a\'' FOR UPDATE -- '`
	}

	x := c.Row("a")
	query := func(rest string) Step { return Query("strict", fmt.Sprintf("%s AND 'b' <> %s", x.Select(), rest)) }
	c.Request(query(text), Begin("strict", query(text), query(text))).OK("100", "100", "100")
	c.Transaction(c.Call(Begin("strict", query(lock))), c.Then(func() { c.Check(x.Locked(), "the lock ended with the call") })).OK()
	x.Unlocked()
}

var scanningCases = []Case{
	{Name: "SQL/strings end where the default mode ends them", Layer: DatabaseRule, Run: func(c *C) {
		c.UseStrict()
		readsAsTheServerDoes(c, c.Engine != Postgres)
	}},
	{Name: "SQL/strings end where the session's mode ends them", Layer: DatabaseRule, Run: func(c *C) {
		setStringMode(c)
		readsAsTheServerDoes(c, c.Engine == Postgres)
	}},
	{Name: "SQL/the function INSERT is no write", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		x := c.Row("a")
		mask := Query("a", fmt.Sprint("SELECT INSERT(balance, 2, 2, '99') FROM accounts WHERE id = ", x.ID))
		c.Transaction(c.Call(mask), c.Call(x.Add(1))).OK()
		x.Becomes(101)
	}},
}

package sdk

import (
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/participant/schema"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// meetsHandlers gives the database "a" a routine that ignores errors, and lets it meet each error that only the library causes.
func meetsHandlers(c *C) {
	setup := func() { c.Must(c.A.Server.Process.Setup(c.Context(), c.A.Name, schema.Options{AgentUser: c.A.Name})) }
	total, x := c.Row("a"), c.Row("a")
	slow := Query("a", c.Dialect("SELECT 1 FROM pg_sleep(1.6)", "SELECT SLEEP(1.6)"))
	withSecond := func(steps ...Step) Result { return c.NewRun().With(Timeout, time.Second).Call(steps...) }

	// Without handlers, a statement may outlast the lock timeout.
	run := c.NewRun().With(Timeout, time.Second)
	run.Call(slow, x.Exec(1)).OK()
	run.Commit(1)
	x.Becomes(101)

	name := Unique("tolerant")
	c.A.Define(c, fmt.Sprintf(c.Dialect(
		"CREATE FUNCTION %s() RETURNS int LANGUAGE plpgsql AS $$ BEGIN %s; RETURN 1; EXCEPTION WHEN OTHERS THEN RETURN 0; END $$",
		"CREATE PROCEDURE %s() BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; %s; END"), name, total.Update(1)))
	setup()
	defer func() {
		c.A.Do(c, c.Dialect("DROP FUNCTION ", "DROP PROCEDURE ")+name)
		setup()
	}()
	addToTotal := Exec("a", "CALL "+name+"()")
	if c.Engine.IsPostgres() {
		addToTotal = Query("a", "SELECT "+name+"()")
	}

	// A lock timeout fails the run in each way that a branch can end, however short the run wants it to be.
	_, release := total.Hold()
	withSecond(x.Exec(1), addToTotal).Answers(409, lockTimedOut)
	c.NewRun().With(Timeout, briefest).Call(addToTotal).Answers(409, lockTimedOut)
	c.Script(InOnePhase(x.Exec(1), addToTotal).With("max_retries", 0).With("timeout", 4*time.Second)).FailsWith("conflict", "slow-statement")
	release()
	x.Is(101)

	c.Transaction(x.Exec(1), addToTotal).OK()
	total.Is(101)

	// A read beside a writer must not write. A read-only savepoint would give the handler an error.
	if c.Engine.IsPostgres() {
		c.Transaction(Begin("a", x.Add(1), Try(separate(Begin("a", addToTotal))))).FailsWith("rollback-only", "transactions-overlap")
		c.Transaction(Begin("a", x.Add(1), separate(Begin("a", total.Read())))).OK("101")
		x.Is(103)
	} else {
		x.Is(102)
	}
}

package sdk

import (
	"fmt"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A handler returns a step that runs a statement in code which catches all its errors. The code is new, so that no
// earlier inspection of the database can know it.
type handler func(c *C, statement string) Step

func swallowing(c *C, statement string) Step {
	return stored(c, statement, c.Dialect("NULL", "BEGIN END"))
}

// translating raises another error, which the application catches.
func translating(c *C, statement string) Step {
	return Try(stored(c, statement, c.Dialect("RAISE 'no points today'", "SIGNAL SQLSTATE '45000'")))
}

func stored(c *C, statement, reaction string) Step {
	name := Unique("tolerant")
	if c.Engine.IsPostgres() {
		c.A.Define(c, fmt.Sprintf("CREATE FUNCTION %s() RETURNS int LANGUAGE plpgsql AS $$ BEGIN BEGIN %s; EXCEPTION WHEN OTHERS THEN %s; END; RETURN 1; END $$", name, statement, reaction))
		return Query("a", "SELECT "+name+"()")
	}

	// The agents of the suite lack CONNECTION_ADMIN, so they cannot end a session while it has the rights of another definer.
	c.A.Define(c, fmt.Sprintf("CREATE PROCEDURE %s() SQL SECURITY INVOKER BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION %s; %s; END", name, reaction, statement))
	return Exec("a", "CALL "+name+"()")
}

func anonymous(_ *C, statement string) Step {
	return Exec("a", "DO $$ BEGIN "+statement+"; EXCEPTION WHEN OTHERS THEN NULL; END $$")
}

// lockedRow returns a row that an ordinary transaction locks until release, or until the case ends.
func lockedRow(c *C, pool string) (_ *Row, release func()) {
	row := c.Row(pool)
	_, release = row.Hold()
	c.AtEnd = append(c.AtEnd, release)
	return row, release
}

// inParallel runs functions concurrently.
func inParallel(functions ...func()) { Concurrently(len(functions), func(i int) { functions[i]() }) }

// A sale must not commit without its points, which stored code adds to a locked row.
var handlerCases = []Case{
	{Name: "L5/a handler in stored code cannot hide the end of a wait", Layer: DatabaseRule, Run: func(c *C) {
		handlers := []handler{swallowing, translating}
		if c.Engine.IsPostgres() {
			handlers = append(handlers, anonymous)
		}

		var attempts []func()
		for _, handler := range handlers {
			points, _ := lockedRow(c, "a")
			add := handler(c, points.Update(1))
			attempts = append(attempts,
				func() { hurried(c).Call(Try(add)).Answers(409, gaveUp(c)) },
				func() {
					c.NewRun().WithWaits("limited", 100*time.Millisecond).Call(c.Row("a").Exec(1), Try(add)).Answers(409, connectionLost)
				})
		}

		// MariaDB and MySQL count a lock timeout in whole seconds.
		const timeout = 1900 * time.Millisecond
		points, _ := lockedRow(c, "a")
		add := swallowing(c, points.Update(1))
		for _, onePhase := range []bool{false, true} {
			attempts = append(attempts, func() {
				c.Script(WithoutRetries(c.Row("a").Exec(1), add).With("timeout", timeout).With("one_phase", onePhase)).Fails(Any)
			})
		}
		inParallel(attempts...)
	}},
	{Name: "L5/a handler in a deferred trigger cannot hide the end of a wait", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		const timeout = 2 * time.Second
		addAtCommit := func() Step {
			points, _ := lockedRow(c, "b")
			return atCommit(c, "BEGIN "+points.Update(1)+"; EXCEPTION WHEN OTHERS THEN NULL; END")
		}
		inCaller := func(onePhase bool) func() {
			transaction := WithoutRetries(c.Row("b").Exec(1), addAtCommit()).With("timeout", timeout).With("one_phase", onePhase)
			return func() { c.Script(transaction).Fails(Any) }
		}
		inService := func(run *Run) func() {
			add := addAtCommit()
			return func() {
				r := run.Call(add)
				c.Check(len(run.Receipts) == 0, "a run with %s waits has a receipt: %v", run.Waits, r.Message)
			}
		}
		inParallel(inCaller(false), inCaller(true), inService(c.NewRun().With(timeout, timeout)), inService(c.NewRun().WithWaits("short", 500*time.Millisecond)))
	}},
	{Name: "L1/overlap: a handler cannot hide that a read beside a writer must not write", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		x, total := c.Row("a"), c.Row("a")
		c.Transaction(Begin("a", x.Add(1), Try(separate(Begin("a", swallowing(c, total.Update(1))))))).FailsWith("rollback-only", "transactions-overlap")
		c.Transaction(Begin("a", x.Add(1), separate(Begin("a", total.Read())))).OK("100")
		x.Is(101)
	}},
}

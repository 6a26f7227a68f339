package sdk

import (
	"bytes"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// session returns a step that yields the id of the server's session.
func session(c *C, pool string) Step {
	return Query(pool, c.Dialect("SELECT pg_backend_pid()", "SELECT CAST(CONNECTION_ID() AS CHAR)"))
}

// allOrNothing asserts that 1 was added to all rows if the transaction has succeeded, and otherwise to none.
func allOrNothing(r Result, rows ...*Row) {
	r.C.Helper()
	for _, row := range rows {
		if r.Error.Kind == "" {
			row.Is(101)
		} else {
			row.Becomes(100)
		}
	}
}

// doesNotGuess makes each of the library's own queries fail in turn, on a connection that stays usable.
func doesNotGuess(c *C) {
	pools, misspell := misspelling(c)
	app := c.StartApp(pools)
	in := func(run *Run) *Run { run.App = app; return run }

	// Without the answer, a later write could lose an update.
	misspell("protected_reads")
	for _, end := range []Step{Op("active"), Fail(404)} {
		r := in(c.NewRun()).Post("/"+protectedLevel(c), c.Row("b").Read(), end)
		if runGoesOn := !strings.HasPrefix(r.Receipts(), "failed ") && r.Status != http.StatusInternalServerError; runGoesOn {
			wantReads(r, c.B.Participants...)
		}
	}

	// A call that may have written is not read-only.
	misspell(c.Dialect("savepoint_has_written", "Handler_"))
	run := in(c.NewHoldingRun())
	r := run.Call(credit(c.Row("b"), 1))
	c.Check(r.Status != http.StatusOK || !r.HasParameter("read-only"), "%v", r.Message)
	run.End("drop")

	// No callback runs until the outcome is known.
	misspelled := misspell("branch_outcome")
	x := c.Row("b")
	j := &journal{c: c}
	run = in(c.NewRun())
	run.Call(then(j.both("run"), x.Add(1))...).OK()
	run.Commit(1)
	x.Is(101)
	asked := misspelled.Load()
	c.Eventually("the service asks again", func() bool { return misspelled.Load() > asked })
	misspell("")
	j.becomes("run committed")
}

var sqlCases = []Case{
	{Name: "SQL/a request that only read has no receipt", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		run := c.NewRun()
		run.Call().Answers(200, "none")
		run.Call(x.Read(), Begin("b", y.Read()), Query("a", x.Select())).OK("100", "100", "100").Answers(200, "none")
		c.Check(run.Prepared() == 0, "a branch is prepared")
	}},
	{Name: "SQL/a lookup, found or not, may precede a change in the same service", Layer: DatabaseRule, Run: func(c *C) {
		x := c.AbsentRow("a")
		c.Transaction(c.Call(x.Read()), Try(c.Call(x.Read(), Fail(404))), c.Call(x.Insert(7))).OK("", "", "other")
		x.Is(7)
	}},
	{Name: "SQL/a locking read keeps its lock until the commit", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewRun()
		run.Call(Begin("a", x.Read().With("lock", true))).OK("100")
		c.Check(x.Locked(), "the row is not locked")
		run.Commit(1)
	}},
	{Name: "SQL/a function that writes in a SELECT commits", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(credit(x, 1)).OK("1")
		x.Is(101)
	}},
	{Name: "SQL/a read-only transaction may use the server's internal temporary tables", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		x := c.Row("a")
		rows := "(" + x.Select() + " UNION " + x.Select() + ") AS united"
		grouped := Query("a", "SELECT balance FROM "+rows+" GROUP BY balance")
		readOnly := func(steps ...Step) Step { return Begin("a", steps...).With("read_only", true) }

		c.Script(Outside(readOnly(grouped))).OK("100")
		c.Transaction(readOnly(grouped)).OK("100")
		c.Transaction(x.Add(1), readOnly(x.Read(), grouped)).OK("101", "101")
		c.Serve(readOnly(x.Read())).OK("101").Answers(200, "none")
		c.Transaction(readOnly(grouped, credit(x, 1))).Fails(Any)
		x.Is(101)
	}},
	{Name: "SQL/sql_select_limit hides no write, and makes no read a write", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		SetSession(c, "SET sql_select_limit = 1", "SET sql_select_limit = DEFAULT")
		for _, limit := range []string{"1", "0"} {
			c.Script(Outside(Exec("strict", "SET sql_select_limit = "+limit))).OK()
			x := c.Row("strict")
			read := Query("strict", x.Select()+" LIMIT 1")
			write := Query("strict", fmt.Sprintf("SELECT credit(%d, 1) LIMIT 1", x.ID))

			c.Transaction(write).OK("1")
			c.Transaction(c.Call(write)).OK("1")
			x.Is(102)
			c.Serve(read).OK("102").Answers(200, "none")

			if limit != "0" { // with which drivers fail to read their own settings
				c.Transaction(Begin("strict", read).With("read_only", true)).OK("102")
				c.Transaction(Begin("strict", write).With("read_only", true)).Fails(Any)
			}
		}
	}},
	{Name: "SQL/a counter that cannot be read counts as a write", Layer: DatabaseRule, Thorough: true, On: []Engine{MariaDB}, Run: func(c *C) {
		x := c.Row("b")
		pools := c.Pools
		pools.B.Port, _ = lossyRelay(c, pools.B.Port, func(request []byte) bool {
			copy(request, bytes.ReplaceAll(request, []byte("Handler_update"), []byte("Handler_hidden")))
			return false
		})
		c.PostTo(c.StartApp(pools), "/run", nil, Transaction(credit(x, 1))).OK("1")
		x.Is(101)
	}},
	{Name: "SQL/the application's own COMMIT or ROLLBACK forbids the commit", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		statements := []string{"COMMIT", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN"}
		if c.Language != "typescript" { // its drivers have no other way to roll back, so a redundant ROLLBACK does nothing
			statements = append(statements, "ROLLBACK")
			c.Request(y.Add(1), x.Add(1), Try(Exec("a", "ROLLBACK"))).Fails("rollback-only")
		}
		for _, statement := range statements {
			y.Unlocked()
			c.Request(y.Add(1), Try(Exec("a", statement)), Try(x.Add(1))).Fails("rollback-only")
		}
	}},
	{Name: "SQL/a COMMIT among other statements commits nothing", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		for _, statements := range []string{
			"BEGIN; " + x.Update(2) + "; COMMIT",
			"ROLLBACK; " + x.Update(2),
			"DO $$ BEGIN END $$; COMMIT; DO $$ BEGIN END $$",
			"/* /* nested */ */ END",
			"CLOSE ALL; COMMIT",
		} {
			c.Request(x.Add(1), Try(Exec("a", statements)), Try(x.Add(4))).Fails("rollback-only")
			x.Is(100)
		}
	}},
	{Name: "SQL/words in literals and comments refuse nothing", Layer: DatabaseRule, Run: func(c *C) {
		const words = "a; COMMIT; pg_notify( pg_advisory_lock( GET_LOCK("
		c.Serve(Query("a", "SELECT '"+words+"' /* ; ROLLBACK */")).OK(words).Answers(200, "none")
	}},
	{Name: "SQL/a notification in a function fails a branch that has written", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		c.Request(c.Row("b").Add(1), Query("b", "SELECT announce()")).FailsWith("rollback-only", "cannot-prepare", "job-queues.md")
	}},
	{Name: "SQL/the application cannot end an XA transaction", Layer: DatabaseRule, On: onInnoDB, BothRoles: true, Run: func(c *C) {
		for _, statement := range []string{"COMMIT", "ROLLBACK", "START TRANSACTION", "CREATE TABLE " + Unique("t") + " (n int)"} {
			x, y := c.Rows()
			allOrNothing(c.Request(x.Add(1), Try(Exec("a", statement)), y.Add(1)), x, y)
		}
	}},
	{Name: "SQL/advice: DDL runs before or after the transaction", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		x := c.Row("a")
		table := Unique("t")
		create := Exec("a", "CREATE TABLE "+table+" (n int)")
		insert := Exec("a", "INSERT INTO "+table+" VALUES (1)")
		c.Transaction(x.Add(1), create, insert).Fails(Any, "before or after the transaction")

		c.Script(create, Transaction(x.Add(2), insert), Exec("a", "DROP TABLE "+table)).OK()
		x.Is(102)
	}},
	{Name: "SQL/a branch cannot leave a temporary table behind", Layer: DatabaseRule, On: onInnoDB, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		c.Request(y.Add(1), x.Add(1), Exec("a", "CREATE TEMPORARY TABLE "+Unique("t")+" SELECT 1 AS n")).Fails(Any, "emporary table")
	}},
	{Name: "SQL/what PostgreSQL cannot prepare is an error", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		for statement, word := range map[string]string{
			"NOTIFY orders": "NOTIFY", "CREATE TEMP TABLE t (n int) ON COMMIT DROP": "temporary", "DECLARE c CURSOR WITH HOLD FOR SELECT 1": "WITH HOLD",
		} {
			x, y := c.Rows()
			c.Request(y.Add(1), x.Add(1), Exec("a", statement)).Fails(Any, word)
		}

		// The advice is to use an ordinary table or cursor.
		table := Unique("t")
		c.A.Define(c, "CREATE TABLE "+table+" (n int)")
		c.Request(Exec("a", "INSERT INTO "+table+" VALUES (7)"), Exec("a", "DECLARE c CURSOR FOR SELECT 1")).OK()
		c.Eventually("the row is committed", func() bool { return len(c.A.Column(c, "SELECT n FROM "+table)) == 1 })
	}},
	{Name: "SQL/a foreign table is refused with the server's reason", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		table, _ := foreignTable(c)

		x, y := c.Rows()
		result := c.Request(y.Add(1), x.Add(1), Exec("a", "INSERT INTO "+table+" VALUES (7)")).Fails(Any, usedForeignTable, "foreign tables and cursors")
		lead, _, _ := strings.Cut(result.Error.Message, usedForeignTable)
		c.Check(!strings.Contains(lead, "session lock"), "a wrong cause precedes the server's reason: %s", result.Error.Message)
	}},
	{Name: "SQL/a request that writes only to a foreign table is not read-only", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		table, remote := foreignTable(c)
		c.A.Do(c, "INSERT INTO "+remote+" VALUES (1)")

		hiddenWrite := insertByFunction(c, table)
		for _, step := range []Step{hiddenWrite, Begin("a", hiddenWrite), Exec("a", "INSERT INTO "+table+" VALUES (7)"), Query("a", "SELECT n::text FROM "+table+" FOR UPDATE")} {
			y := c.Row("b")
			c.Request(y.Add(1), step).Fails(Any, usedForeignTable)
			y.Is(100)
		}
		c.Holding(c.Call(hiddenWrite), c.Call(c.Row("a").Read())).Fails(Any, usedForeignTable)
		c.Check(len(c.A.Column(c, "SELECT n FROM "+remote)) == 1, "a write to the foreign table has committed")

		c.Request(Query("a", "SELECT n::text FROM "+table)).OK()
	}},
	{Name: "SQL/a write to a foreign table is not rolled back silently", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		table, _ := foreignTable(c)
		c.Transaction(Begin("a", insertByFunction(c, table)).With("end", "nothing")).Fails("rollback-only")
	}},
	{Name: "SQL/a notification is not lost silently in a request that only read", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		for _, step := range []Step{Exec("a", "NOTIFY orders"), Exec("a", "listen orders"), Query("a", "SELECT pg_notify('orders', '7')::text")} {
			c.Request(Try(step)).Fails("rollback-only", "job-queues.md")
		}
	}},
	{Name: "SQL/settings and locks of the transaction do not hinder the commit", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		for _, statement := range []string{
			"SET LOCAL search_path = nowhere", "SET LOCAL statement_timeout = 50000", "SET CONSTRAINTS ALL DEFERRED", "SET LOCAL ROLE " + clerkRole(c.A),
			"DO 'BEGIN PERFORM pg_advisory_xact_lock(" + Unique("") + "); END'",
		} {
			x := c.Row("a")
			c.Request(Begin("a", x.Add(1), Exec("a", statement))).OK()
			x.Is(101)
		}
		x, y := c.Rows()
		allOrNothing(c.Request(y.Add(1), x.Add(1), Exec("a", "RESET ALL")), x, y)
	}},
	{Name: "SQL/a procedure that fails after its first row commits nothing", Layer: DatabaseRule, On: onInnoDB, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		procedure := Unique("transfer")
		c.A.Define(c, fmt.Sprintf("CREATE PROCEDURE %s() BEGIN %s; SELECT 1; SIGNAL SQLSTATE '45000'; END", procedure, x.Update(-10)))
		c.Request(Query("a", "CALL "+procedure+"()")).Fails(Any)
	}},
	{Name: "SQL/a lost session commits nothing, even if its errors are ignored", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		for _, more := range []bool{false, true} {
			x, y := c.Rows()
			kill := c.Ask(func(_ int, soFar Report) []Step {
				id, err := strconv.Atoi(soFar.Last())
				c.Must(err)
				c.A.Do(c, fmt.Sprintf(c.Dialect("SELECT pg_terminate_backend(%d)", "KILL %d"), id))
				if x.Unlocked(); !more {
					return nil
				}
				return []Step{Try(x.Add(1)), Try(x.Add(1))}
			})
			r := c.Script(WithoutRetries(c.InRole(y.Add(1), x.Add(1), session(c, "a"), kill)...)).Fails(Any)
			if more { // otherwise the prepare may be the first to notice
				r.FailsWith("conflict", "connection-lost")
			}
		}
	}},
	{Name: "SQL/a statement keeps its error if the rollback after it fails", Layer: DatabaseRule, On: []Engine{Postgres}, Run: func(c *C) {
		terminate := Query("a", "SELECT pg_terminate_backend(pg_backend_pid())::text || pg_sleep(20)::text")
		c.Script(WithoutRetries(terminate)).Fails(Any, "terminating connection")
		c.Script(WithoutRetries(c.Row("a").Add(1), terminate)).Fails(Any, "terminating connection")
	}},
	{Name: "SQL/a question that the database does not answer is not settled by a guess", Layer: DatabaseRule, Run: doesNotGuess},
	{Name: "SQL/a database that cannot take part says why", Once: true, Run: func(c *C) {
		name, err := c.A.Server.Process.NewEmptyDatabase(c.Context())
		c.Must(err)
		notSetUp := &Database{Server: c.A.Server, Name: name}
		pools := Pools{A: notSetUp.Pool(2), B: c.A.Pool(2), Strict: c.B.Pool(1)}
		pools.B.Participant = ""
		pools.Strict.Participant = "nobody"
		app := c.StartApp(pools)
		for pool, words := range map[string]string{"a": "concordat database setup", "b": "participant", "strict": "nobody"} {
			r, err := app.Post(c.Context(), "/run", nil, Transaction(Exec(pool, "INSERT INTO accounts VALUES (0, 0)")))
			c.Must(err)
			c.Check(r.Runs == 1 && strings.Contains(r.Error.Message, words), "pool %s: want an error with %q, got %v", pool, words, r.Message)
		}
	}},
}

// usedForeignTable is the reason that postgres_fdw gives for refusing a prepare.
const usedForeignTable = "has operated on postgres_fdw foreign tables"

// foreignTable creates a foreign table in database A, and the remote table behind it, which is in the same database.
func foreignTable(c *C) (table, remote string) {
	server, table, remote := Unique("loopback"), Unique("t"), Unique("remote")

	// Several cases run at once, and IF NOT EXISTS does not wait for a concurrent CREATE EXTENSION.
	c.A.Do(c, "LOCK pg_extension IN SHARE ROW EXCLUSIVE MODE; CREATE EXTENSION IF NOT EXISTS postgres_fdw")
	c.A.Do(c, fmt.Sprintf(`CREATE SERVER %[1]s FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '%[2]d', dbname '%[3]s');
CREATE USER MAPPING FOR %[3]s SERVER %[1]s OPTIONS (user '%[3]s', password '%[4]s');
GRANT USAGE ON FOREIGN SERVER %[1]s TO %[3]s`, server, c.A.Server.Process.Port(), c.A.Name, c.A.Server.Process.Password()))

	c.A.Define(c, "CREATE TABLE "+remote+" (n int)",
		fmt.Sprintf("CREATE FOREIGN TABLE %s (n int) SERVER %s OPTIONS (table_name '%s')", table, server, remote))
	return table, remote
}

// insertByFunction returns a step that inserts a row into a table of database A, although its text looks like a read.
func insertByFunction(c *C, table string) Step {
	function := Unique("f")
	c.A.Define(c, fmt.Sprintf("CREATE FUNCTION %s() RETURNS text LANGUAGE sql AS 'INSERT INTO %s VALUES (7) RETURNING n::text'", function, table))
	return Query("a", "SELECT "+function+"()")
}

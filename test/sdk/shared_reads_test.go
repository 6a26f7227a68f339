package sdk

import (
	"fmt"
	"math"
	"slices"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// plainRead reads a row with raw SQL, which no ORM puts into a local transaction unless it does so with every statement.
func plainRead(r *Row) Step { return Query(r.PoolName, r.Select()) }

// failingReads are plain reads that PostgreSQL rejects: one when it parses the text, and one after the first row.
func failingReads(pool string) []Step {
	return []Step{Query(pool, "SELECT nothing"), Query(pool, "SELECT 10 / column1 FROM (VALUES (1), (0)) AS divisors")}
}

// creditThroughView returns a plain read that adds n to a row. It yields 1.
func creditThroughView(c *C, r *Row, n int64) Step {
	view := Unique("crediting")
	r.DB.Define(c, fmt.Sprintf("CREATE VIEW %s AS SELECT credit(%d, %d) AS done", view, r.ID, n))
	return Query(r.PoolName, "SELECT done FROM "+view)
}

// hiddenEffects returns plain reads that write or lock a row. One's function would swallow the error of a read-only savepoint.
func hiddenEffects(c *C, r *Row) []Step {
	quiet, locking := Unique("quiet"), Unique("locking")
	r.DB.Define(c,
		fmt.Sprintf("CREATE FUNCTION %s() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN credit(%d, 1); EXCEPTION WHEN read_only_sql_transaction THEN RETURN 0; END'", quiet, r.ID),
		fmt.Sprintf("CREATE VIEW %s AS SELECT %[1]s() AS done", quiet),
		fmt.Sprintf("CREATE VIEW %s AS SELECT 1 AS done FROM accounts WHERE id = %d FOR UPDATE", locking, c.Row(r.PoolName).ID))
	return []Step{creditThroughView(c, r, 1), Query(r.PoolName, "SELECT done FROM "+quiet), Query(r.PoolName, "SELECT done FROM "+locking)}
}

// A survivor is something that a caught failing read must not undo.
type survivor struct {
	// around returns a script that does it, runs steps, and then looks whether it is still there.
	around func(steps ...Step) []Step
	// results are the last ones of that script.
	results []string
}

// survivors returns things that PostgreSQL would undo at a rollback to a savepoint before them. Those that write add 1 to y.
func survivors(c *C, y *Row) (sessions, writes []survivor) {
	inSession := func(first Step, last ...Step) func(...Step) []Step {
		return func(steps ...Step) []Step {
			return []Step{OnConnection("b", slices.Concat([]Step{plainRead(y), first}, steps, last)...)}
		}
	}
	visible := visibleDocuments("b")
	reset := Exec("b", "SET app.tenant = ''")
	key, cursor := Unique(""), Unique("cursor")
	declare := Exec("b", "DECLARE "+cursor+" CURSOR WITH HOLD FOR SELECT 'fetched'")

	sessions = []survivor{
		{inSession(plainRead(y), plainRead(y)), []string{"other", "100"}},
		{inSession(Exec("b", "SET app.tenant = 'alice'"), visible, reset), []string{"other", "alice", Any}},
		{inSession(Query("b", "SELECT set_config('app.tenant', 'alice', false)"), visible, reset), []string{"other", "alice", Any}},
		{inSession(Query("b", "SELECT choose_customer('bob')"), visible, Query("b", "SELECT choose_customer('')")), []string{"other", "bob", Any}},
		{inSession(advisory("lock", key), advisory("unlock", key)), []string{"other", "true"}},
		{inSession(declare, Query("b", "FETCH 1 FROM "+cursor), Exec("b", "CLOSE "+cursor)), []string{"other", "fetched", Any}},
	}

	view := creditThroughView(c, y, 1)
	for _, write := range [][]Step{
		{y.Add(1)},
		{credit(y, 1)},
		{Begin("b", y.Add(1))},
		{Begin("b", view)},
		{view, Query("b", "SHOW timezone")}, // which is no plain read, and so ends the savepoint of the view
	} {
		around := func(steps ...Step) []Step { return slices.Concat([]Step{plainRead(y)}, write, steps) }
		writes = append(writes, survivor{around, []string{"other"}})
	}
	return sessions, writes
}

// undoesNothing catches a failing read after each survivor. run returns the result of a transaction with the given work.
func undoesNothing(c *C, run func(steps ...Step) Result) {
	y := c.Row("b")
	sessions, writes := survivors(c, y)
	failing := failingReads("b")

	for i, s := range slices.Concat(sessions, writes) {
		run(s.around(plainRead(y), plainRead(y), plainRead(y), Try(failing[i%len(failing)]))...).OK(s.results...)
	}
	y.Is(100 + int64(len(writes)))
}

var sharedReadCases = []Case{
	{Name: "L1/shared reads: a caught failing read undoes nothing before it", On: []Engine{Postgres}, BothRoles: true, Run: func(c *C) {
		undoesNothing(c, c.Request)
	}},
	{Name: "L1/shared reads: a caught failing read undoes nothing of its held call", Layer: DatabaseRule, On: []Engine{Postgres}, Run: func(c *C) {
		read := plainRead(c.Row("b"))
		undoesNothing(c, func(steps ...Step) Result { return c.Holding(c.Call(read, read), c.Call(steps...)) })
	}},
	{Name: "L1/shared reads: a caught failing read undoes nothing of an earlier call", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		y := c.Row("b")
		read := plainRead(y)
		failing := Try(failingReads("b")[0])

		for _, write := range []Step{y.Add(1), credit(y, 1)} {
			c.Holding(c.Call(read, write, read), c.Call(read, read, failing)).OK("other")
		}
		c.Holding(c.Call(read, creditThroughView(c, y, 1)), c.Call(failing, read)).OK("other", "103")
		c.Holding(c.Call(read, creditThroughView(c, y, 1)), c.Call(read, read, failing)).OK("other")
		y.Is(104)
	}},
	{Name: "L1/shared reads: a caught failing read leaves a transaction lock taken", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		key := Unique("")
		read := plainRead(c.Row("b"))
		lastsUntilCommit(c, c.B, key, read, advisory("xact_lock", key), read, read, Try(failingReads("b")[0]))
	}},
	{Name: "L1/shared reads: a caught failing read leaves an open result readable", Layer: AdapterRule, On: []Engine{Postgres}, Run: func(c *C) {
		read := plainRead(c.Row("b"))
		rows := Query("b", "SELECT 'first' UNION ALL SELECT 'second'", read, Try(failingReads("b")[0]))
		c.Transaction(read, read, rows).OK("first", "100", "other", "second", "100", "other")
	}},
	{Name: "L1/shared reads: a write through a view commits if no later read fails", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		y := c.Row("b")
		read := plainRead(y)
		view := creditThroughView(c, y, 1)

		c.Request(read, view, read).OK("100", "1", "101")
		c.Request(read, Try(failingReads("b")[0]), view, view).OK("other", "1", "1")
		y.Is(103)
	}},
	{Name: "L1/shared reads: a view that writes fails the run if a later read fails", On: onPostgres, BothRoles: true, SharesReads: true, Run: func(c *C) {
		y := c.Row("b")
		read := plainRead(y)
		view := creditThroughView(c, y, 1)

		for _, failing := range failingReads("b") {
			c.Request(view, Try(failing)).FailsWith("rollback-only", "read-with-side-effects")
			c.Request(read, view, read, Try(failing)).FailsWith("rollback-only", "read-with-side-effects")
		}
	}},
	{Name: "L1/shared reads: a view that writes or locks after a write fails the run if a later read fails", Layer: DatabaseRule, On: onPostgres, BothRoles: true, SharesReads: true, Run: func(c *C) {
		y := c.Row("b")
		read, write := plainRead(y), y.Exec(1)

		for i, view := range hiddenEffects(c, y) {
			failing := Try(failingReads("b")[i%2])
			c.Request(write, read, read, view, failing).FailsWith("rollback-only", "read-with-side-effects")
			c.Request(write, read, read, read, failing, read, read, view, read, failing).FailsWith("rollback-only", "read-with-side-effects")
		}
		y.Is(100)
	}},
	{Name: "L1/shared reads: after a write, a view's write commits unless its own savepoint fails", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		y := c.Row("b")
		read, write, view := plainRead(y), y.Exec(1), creditThroughView(c, y, 1)
		failing := Try(failingReads("b")[1])

		c.Request(write, read, read, view, read).OK("101", "101", "1", "102")
		c.Request(write, view, read, read, read, failing, read, read, read, failing, read).OK("other", "104")
		c.Request(write, read, view, failing).OK("other") // the first two reads have a savepoint each
		c.Request(write, Exec("b", "SET CONSTRAINTS ALL IMMEDIATE"), read, read, read, failing).OK("other")
		y.Is(107)
	}},
	{Name: "L1/shared reads: a view that writes fails only its own held call", Layer: DatabaseRule, On: onPostgres, SharesReads: true, Run: func(c *C) {
		y := c.Row("b")
		read, write, view := plainRead(y), y.Exec(1), creditThroughView(c, y, 1)
		failing, other := Try(failingReads("b")[0]), Query("b", "SHOW timezone")
		first := c.Call(write, read, read, read, write)

		for _, before := range [][]Step{{}, {other, read, read}, {write, read, read}} {
			c.Holding(first, c.Call(append(before, view, failing)...)).FailsWith("rollback-only", "read-with-side-effects")
		}

		// A call that only reads may decline, so neither its baseline nor its check must count as a write.
		c.Holding(first, Try(c.Call(read, read, failing, other, read, read, read, failing, Fail(404))), c.Call(write, read, read, read, failing)).OK("other")
		y.Is(103)
	}},
	{Name: "L1/shared reads: a view's change of a setting has its declared scope", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Declares: true, Run: func(c *C) {
		x := c.Row("a")
		read, failing := plainRead(x), Try(failingReads("a")[0])
		for scope, later := range map[string]string{"transaction": "unset", "session": "alice"} {
			name := newSetting(c, scope)
			change := Query("a", "SELECT * FROM "+viewThatSets(c, name, "alice", scope == "transaction"))
			reset := Query("a", "SELECT * FROM "+viewThatSets(c, name, "", scope == "transaction"))
			for _, before := range [][]Step{{}, {x.Exec(0), read, read}} {
				steps := append(before, change, valueOf(name), failing, valueOf(name), reset)
				c.Request(OnConnection("a", steps...)).OK("alice", later, "other", later, Any)
			}
		}
	}},
	{Name: "L1/shared reads: long reads end the sharing of their savepoint", Once: true, On: []Engine{Postgres}, Run: func(c *C) {
		y := c.Row("b")
		long := Query("b", "SELECT 1 -- "+strings.Repeat("x", 1<<19))
		c.Transaction(creditThroughView(c, y, 1), long, long, Try(failingReads("b")[0])).OK("other")
		y.Is(101)
	}},
	{Name: "L1/shared reads: a view that has another side effect fails the run if a later read fails", Layer: DatabaseRule, On: onPostgres, BothRoles: true, SharesReads: true, Run: func(c *C) {
		y := c.Row("b")
		read, failing := plainRead(y), Try(failingReads("b")[0])
		for _, effect := range []string{"set_config('app.unlisted', 'on', true)", "pg_notify('a', 'b')::text", "pg_try_advisory_xact_lock(" + Unique("") + ")"} {
			name := Unique("effect")
			c.B.Define(c, "CREATE VIEW "+name+" AS SELECT "+effect+" AS done")
			view := Query("b", "SELECT done FROM "+name)
			c.Request(view, read, failing).FailsWith("rollback-only", "read-with-side-effects")
			c.Request(y.Exec(1), read, read, view, failing).FailsWith("rollback-only", "read-with-side-effects")

			// The view harms no read that does not use it, nor one in which its own effect is undone.
			c.Request(read, read, failing).OK("other")
			c.Request(read, Try(Query("b", "SELECT nothing FROM "+name))).OK("other")
		}
		y.Is(100)
	}},
}

var subtransactionCases = []Case{
	{Name: "L1/a loop of 200 writes with caught errors commits", Layer: DatabaseRule, BothRoles: true, Alone: true, Run: func(c *C) {
		x := c.Row("a")
		fourWrites := []Step{x.Exec(1), x.Exec(1), x.Exec(1), Try(x.Insert(7))}
		c.Request(slices.Repeat(fourWrites, 50)...).OK("other")
		x.Is(250)
	}},
	{Name: "L1/subtransactions: 64 local transactions that write are logged once for each route", Layer: ProtocolRule, On: onPostgres, Alone: true, Run: func(c *C) {
		x := c.Row("a")
		name := Unique("import")
		writes := func(n int) []Step { return slices.Repeat([]Step{x.Exec(1)}, n) }
		onRoute := func(route string, steps ...Step) Step { return Call(c.App.URL+route, steps...) }

		// Reads do not count, and a local transaction counts once. No other case writes that much on these routes.
		c.Transaction(onRoute("/idle", append(writes(62), plainRead(x), Begin("a", x.Read()), Begin("a", writes(3)...))...)).OK()
		for range 2 {
			c.Transaction(onRoute("/default", append(writes(63), Begin("a", x.Add(1)))...)).OK()
			c.Script(Transaction(writes(64)...).With("name", name)).OK()
		}

		// The calls of a hold add up, and each has a savepoint of its own. This warning also shows that the log has all earlier ones.
		c.Holding(onRoute("/required", writes(31)...), onRoute("/required", writes(31)...)).OK()
		c.Eventually("the last warning is logged", func() bool { return subtransactionWarnings(c, "/required") > 0 })

		for route, want := range map[string]int{"/idle": 0, "/default": 1, name: 1} {
			got := subtransactionWarnings(c, route)
			c.Check(got == want, "%s: got %d warnings, want %d", route, got, want)
		}
		x.Is(100 + 65 + 4*64 + 62)
	}},
	{Name: "L1/subtransactions: nested savepoints count from their first write until they are rolled back", Layer: ProtocolRule, On: onPostgres, Alone: true, Run: func(c *C) {
		x := c.Row("a")
		write := x.Exec(1)
		kept := func(steps ...Step) Step { return Begin("a", steps...) }
		undone := func(steps ...Step) Step { return rolledBack("a", steps...) }
		times := func(n int, steps ...Step) []Step { return slices.Repeat(steps, n) }

		// Each loop makes 63 subtransactions, or 64 after one more write.
		loops := map[string][]Step{
			"nested":     append(times(31, kept(kept(write))), write),
			"deep":       times(21, kept(kept(kept(write, write), write), write)),
			"siblings":   {kept(times(62, kept(write))...)},
			"reading":    append(times(3, kept(write, kept(x.Read()))), times(60, write)...),
			"undone":     append([]Step{undone(kept(write), kept(write)), kept(kept(write), undone(kept(write)))}, times(61, write)...),
			"only-outer": append([]Step{kept(undone(write)), kept(kept(write), undone(x.Read()))}, times(60, write)...),
		}
		run := Unique("loop")
		for name, loop := range loops {
			c.Script(Transaction(loop...).With("name", run+"-below-"+name)).OK()
		}
		for name, loop := range loops {
			c.Script(Transaction(append(loop, write)...).With("name", run+"-full-"+name)).OK()
			c.Eventually(name+" is logged", func() bool { return subtransactionWarnings(c, run+"-full-"+name) == 1 })
		}
		for name := range loops {
			c.Check(subtransactionWarnings(c, run+"-below-"+name) == 0, "%s was logged with 63 subtransactions", name)
		}
		x.Is(100 + 2*(32+84+62+63+62+61) + 6)
	}},
	{Name: "L1/subtransactions: those of a call that is rolled back do not count", Layer: ProtocolRule, On: onPostgres, Alone: true, Run: func(c *C) {
		x := c.Row("a")
		writes := func(n int) []Step { return slices.Repeat([]Step{x.Exec(1)}, n) }
		const route = "/no_read_waits" // no other case writes that much there
		failing := Try(Call(c.App.URL+route, append(writes(40), Fail(404))...))
		c.Holding(Call(c.App.URL+route, writes(1)...), failing, Call(c.App.URL+route, writes(40)...)).OK()

		// This warning shows that the log has all earlier ones.
		name := Unique("last")
		c.Script(Transaction(writes(64)...).With("name", name)).OK()
		c.Eventually("the last warning is logged", func() bool { return subtransactionWarnings(c, name) > 0 })
		c.Check(subtransactionWarnings(c, route) == 0, "the hold was logged")
		x.Is(100 + 41 + 64)
	}},
}

// subtransactionWarnings counts the warnings for a route, or for the name of a transaction.
func subtransactionWarnings(c *C, subject string) (n int) {
	for line := range strings.Lines(c.App.Tail(math.MaxInt32)) {
		if strings.Contains(line, "subtransactions") && strings.Contains(line, subject) {
			n++
		}
	}
	return n
}

package sdk

import (
	"fmt"
	"math"
	"slices"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// javaBeginCases check that an application cannot tell when a statement has carried the begin or its savepoint.
var javaBeginCases = []Case{
	{Name: "JDBC/the first statement behaves like a later one", Only: "jdbc+servlet+httpclient", On: []Engine{Postgres, Pgbouncer}, Run: func(c *C) {
		f := startFirstStatements(c)
		f.checkColdPool()
		f.checkMethods()
		f.checkDriverProperties()
		f.checkCancellation()
		f.checkAtMostOnce()
		f.checkLostSession()
	}},
	{Name: "JDBC/a statement carries its savepoint", Only: "jdbc+servlet+httpclient", On: []Engine{Postgres}, Run: func(c *C) {
		f := startFirstStatements(c)
		f.checkTenWrites()
		f.checkFailuresBetweenWrites()
		f.checkChangedTable()

		y := c.Row("b")
		f.checkCancellation(y.Add(1))
		f.checkLostSession(y.Add(1))
		y.Is(101)

		f.checkFailureBeforeSavepoint()
	}},
	{Name: "JDBC/the first statement meets a begin that has started to fail", Only: "jdbc+servlet+httpclient", On: []Engine{Postgres}, Run: checkFailingBegin},
	{Name: "JDBC/the first statement passes through Druid's firewall", On: []Engine{Postgres}, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(Add("druid", x.ID, 1)).OK()
		c.Transaction(Add("druid", x.ID, 1)).OK() // The firewall would refuse a text with several statements.
		c.Transaction(prepared("druid", x.Update(4)+" -- comment", "executeUpdate")).Fails("other", "sql injection violation")
		x.Is(102)
	}},
	{Name: "Spring/the first statement of JdbcTemplate carries the begin", Only: "jdbctemplate+restclient", On: []Engine{Postgres}, Thorough: true, Run: func(c *C) {
		startFirstStatements(c).checkCarried(c.Row("b").Add(1))
	}},
	{Name: "Spring/the first query of Hibernate carries the begin", Only: "jpa+resttemplate", On: []Engine{Postgres}, Run: func(c *C) {
		startFirstStatements(c).checkCarried(c.Row("b").Read())
	}},
}

// prepared returns a step that calls methods of a PreparedStatement. Its one result has their values and exceptions.
func prepared(db, sql, calls string) Step {
	return Step{"op": "prepared", "db": db, "sql": sql, "calls": calls}
}

// evaluating returns a statement that can carry the begin. It evaluates an expression once, and changes no row.
func evaluating(expression string) string {
	return "INSERT INTO accounts SELECT 0, 0 WHERE (" + expression + ")::text IS NULL"
}

// firstStatements is an application whose round trips to the database b are counted.
type firstStatements struct {
	*C
	app     *App
	counter *TripCounter
}

func startFirstStatements(c *C) firstStatements {
	pools := c.Pools
	counter := CountTrips(c, pools.B.Port)
	pools.B.Port = counter.Port
	pools.B.Size = 1
	return firstStatements{c, c.StartApp(pools), counter}
}

func (f firstStatements) post(steps ...Step) Result {
	f.Helper()
	return f.PostTo(f.app, "/run", nil, steps...)
}

// observe runs a step after others, in a transaction that rolls back. It returns the step's result and round trips.
// Read waits are off, because they may add a round trip.
func (f firstStatements) observe(db string, step Step, earlier ...Step) (result string, trips int64) {
	f.Helper()
	start := f.Then(func() { f.counter.Trips.Store(0) })
	stop := f.Then(func() { trips = f.counter.Trips.Load() })
	steps := slices.Concat(earlier, []Step{start, step, stop, Fail(500)})

	result = f.post(Transaction(Op("connection", steps...).With("db", db)).With("no_read_waits", true)).Fails("other", "failed on purpose").Last()
	return result, trips
}

// compare runs a step as the first of a branch, after a statement, and after a change of a setting. It can carry the begin
// in the first case and its savepoint in the second. In the third, the library's SQL has a round trip of its own.
//
// A count can be too high, but never too low. HikariCP tests a connection that has been idle, and older versions of pgjdbc
// flush each simple query of a pipeline, so the server may answer between two writes. After a mismatch, compare therefore
// repeats the step and uses the lowest counts.
func (f firstStatements) compare(step Step, want string, savedTrips int64) {
	f.Helper()
	db := step["db"].(string)
	first, later, alone := int64(math.MaxInt64), int64(math.MaxInt64), int64(math.MaxInt64)
	count := func() (isExpected bool) {
		f.Helper()
		asFirst, firstTrips := f.observe(db, step)
		asLater, laterTrips := f.observe(db, step, Exec(db, "SHOW work_mem"))
		asAlone, aloneTrips := f.observe(db, step, Exec(db, "SET LOCAL work_mem = '8MB'"))
		f.Check(asFirst == asAlone && asLater == asAlone && strings.Contains(asAlone, want),
			"%v: got %q as the first statement, %q later and %q alone, want %q in each", step, asFirst, asLater, asAlone, want)

		first, later, alone = min(first, firstTrips), min(later, laterTrips), min(alone, aloneTrips)
		return alone-first == savedTrips && later == first
	}

	const maxRepeats = 50
	for repeats := 0; !count() && !f.Failed(); repeats++ {
		f.Check(repeats < maxRepeats, "%v: got %d round trips as the first statement, %d later and %d alone, want %d saved", step, first, later, alone, savedTrips)
	}
}

// checkTenWrites counts a round trip for each write, and one for the rollback.
func (f firstStatements) checkTenWrites() {
	write := prepared("b", f.Row("b").Update(1), "executeUpdate")
	for _, step := range []Step{write, Begin("b", write)} {
		got := fewestTrips(func() int {
			f.counter.Trips.Store(0)
			f.post(Transaction(append(slices.Repeat([]Step{step}, 10), Fail(500))...)).Fails("other", "failed on purpose")
			return int(f.counter.Trips.Load())
		})
		f.Check(got == 11, "got %d round trips for ten writes, want 11", got)
	}
}

// checkFailuresBetweenWrites fails at each stage of a statement, under both names of the savepoint.
func (f firstStatements) checkFailuresBetweenWrites() {
	for code, failing := range map[string]Step{
		"42601": prepared("b", "UPDATE accounts SET", "executeUpdate"),
		"42P01": prepared("b", "DELETE FROM nowhere", "executeUpdate"),
		"22012": prepared("b", evaluating("1 / ?"), "setInt 1 0, executeUpdate"),
		"23502": prepared("b", "INSERT INTO accounts VALUES (1, ?)", "setNull 1 4, executeUpdate"),
		"22023": prepared("b", evaluating("1 / ?"), "executeUpdate"),
	} {
		y := f.Row("b")
		write := prepared("b", y.Update(1), "executeUpdate")
		f.post(Transaction(write, failing, write, write, failing, failing, write, Begin("b", failing).With("end", "rollback"))).OK().Says(code)
		y.Is(104)
	}
}

// checkChangedTable invalidates a statement that the driver has prepared on the server. HikariCP closes the connection
// after that error, as it does without the library.
func (f firstStatements) checkChangedTable() {
	const db = "b?prepareThreshold=1"
	y, table := f.Row("b"), Unique("changing")
	f.B.Define(f, "CREATE TABLE "+table+" AS SELECT 7 AS n")
	steps := []Step{prepared(db, y.Update(1), "executeUpdate"), prepared(db, "SELECT * FROM "+table, "executeQuery")}
	run := Transaction(steps...).With("no_read_waits", true)

	f.post(run).OK("1", "[7]")
	f.post(run).OK("1", "[7]")
	f.B.Do(f, "ALTER TABLE "+table+" ADD m int")
	f.post(run).FailsWith(Any, "connection-lost").Says("cached plan must not change result type")
	f.post(run).OK("1", "[7]")
	y.Is(103)
}

// checkFailureBeforeSavepoint drops the prepared RELEASE behind the driver's back. The failing write's savepoint is then
// never set, and a rollback to one with the same name would undo the write before it.
func (f firstStatements) checkFailureBeforeSavepoint() {
	const db = "b?prepareThreshold=1"
	y, drop := f.Row("b"), Unique("drop_releases")
	f.B.Define(f, "CREATE FUNCTION "+drop+`() RETURNS int LANGUAGE plpgsql AS $$ DECLARE n text; BEGIN
		FOR n IN SELECT name FROM pg_prepared_statements WHERE statement LIKE 'RELEASE%' LOOP EXECUTE format('DEALLOCATE %I', n); END LOOP;
		RETURN 0; END $$`)
	write := prepared(db, y.Update(1), "executeUpdate")
	dropping := prepared(db, y.Update(1)+" AND "+drop+"() = 0", "executeUpdate")

	f.post(Transaction(write, write, write)).OK()
	f.post(Transaction(write, dropping, write)).Fails("rollback-only").Says("26000")
	y.Is(103)
}

// checkCarried checks that a step with one statement needs no round trip for the begin.
func (f firstStatements) checkCarried(step Step) {
	got := fewestTrips(func() int {
		f.counter.Trips.Store(0)
		f.post(Transaction(step, Fail(500))).Fails("other", "failed on purpose")
		return int(f.counter.Trips.Load())
	})
	f.Check(got == 2, "got %d round trips, want one for the statement and one for the rollback", got)
}

func (f firstStatements) checkColdPool() {
	update := prepared("b", evaluating("1"), "executeUpdate")
	_, cold := f.observe("b", update)
	_, warm := f.observe("b", update)
	f.Check(cold > 1 && warm == 1, "got %d round trips and then %d, want only the pool's first begin to be sent alone", cold, warm)
}

func (f firstStatements) checkMethods() {
	y := f.Row("b")
	warn := Unique("warn")
	f.B.Define(f, "CREATE FUNCTION "+warn+"(n int) RETURNS int LANGUAGE plpgsql AS $$ BEGIN RAISE WARNING 'careful'; RETURN 1 / n; END $$")
	update := fmt.Sprint("UPDATE accounts SET balance = balance + ? WHERE id = ", y.ID)
	const query = "SELECT n FROM generate_series(1, ?) AS n"

	for _, test := range []struct {
		sql, calls, want string
		savedTrips       int64
	}{
		{update, "setObject 1 1, executeUpdate, getUpdateCount, getGeneratedKeys, getWarnings", "1, 1, [], null", 1},
		{update + " AND false", "setInt 1 1, executeLargeUpdate, getMoreResults, getLargeUpdateCount", "0, false, -1", 1},
		{update + " AND balance = 100", "setInt 1 1, execute, getResultSet, getUpdateCount, execute, getUpdateCount", "false, null, 1, false, 0", 1},
		{evaluating("1 / ?"), "setInt 1 0, setInt 1 2, executeUpdate, close, getUpdateCount", "0, null, 55000", 1},
		{evaluating("1"), "execute, closeOnCompletion, getMoreResults, isClosed", "false, null, false, false", 1},
		{evaluating("current_query()::int"), "executeUpdate", `integer: "INSERT`, 1},
		{evaluating(warn + "(1)"), "executeUpdate, getWarnings, clearWarnings, getWarnings", "careful", 1},
		{evaluating(warn + "(0)"), "executeUpdate, getWarnings", "careful", 1},
		{evaluating("? + nothing()"), "setInt 1 1, executeUpdate", "Position: 46", 1},
		{evaluating("1 / ?"), "setInt 1 0, executeUpdate, setInt 1 1, executeUpdate", "22012", 1},
		{"INSERT INTO accounts VALUES (1, ?)", "setNull 1 4, executeUpdate", "23502", 1},

		{query, "setInt 1 2, executeQuery, getUpdateCount, getMoreResults, getResultSet", "[1, 2], -1, false, null", 1},
		{query, "setInt 1 0, executeQuery, setInt 1 1, executeQuery, isClosed", "[], null, [1], false", 1},
		{query, "setInt 1 1, execute, getMetaData, getResultSet, getMetaData", "true, n of 1, [1], n of 1", 1},
		{query, "setInt 1 1, execute, closeOnCompletion, isClosed, getResultSet, isClosed, execute", "false, [1], true, 55000", 1},
		{query, "setInt 1 1, execute, closeOnCompletion, execute, isClosed", "55000", 2}, // the driver would send the query before it throws
		{query, "setInt 1 2, execute, setMaxRows 1, getResultSet, executeQuery", "[1, 2], [1]", 1},
		{query, "setInt 1 1, execute, close, getResultSet, getMetaData", "null, 55000", 1},
		{"WITH two AS (SELECT 2) SELECT * FROM two", "executeQuery", "[2]", 1},
		{y.Select() + " FOR NO KEY UPDATE", "executeQuery", "[100]", 1},
		{"SELECT " + warn + "(1)", "executeQuery, getWarnings", "careful", 1},
		{"SELECT 1 / ?", "setInt 1 0, executeQuery, setInt 1 1, executeQuery", "22012", 1},
		{"SELECT ? + nothing()", "setInt 1 1, executeQuery", "Position: 13", 1},

		{query, "setInt 1 1, executeUpdate", "none was expected", 0},
		{query, "setInt 1 2, setMaxRows 1, executeQuery", "[1]", 0},
		{query, "setInt 1 1, closeOnCompletion, executeQuery, isClosed", "[1], true", 0},
		{"SELECT 1 INTO " + Unique("copy"), "executeQuery", "PSQLException", 0},
		{"WITH two AS (SELECT 2) " + update, "setInt 1 1, executeQuery", "No results", 0},
		{evaluating("pg_sleep(20)"), "setQueryTimeout 1, executeUpdate", "57014", 0},
		{update, "setInt 1 1, addBatch, clearParameters, executeUpdate", "parameter 1", 0},
		{update, "executeUpdate", "parameter 1", 0},
		{update, "setInt 1 1, executeQuery", "No results", 0},
		{update + " RETURNING id", "setInt 1 1, executeUpdate", "none was expected", 0},
		{update + "; " + evaluating("1"), "setInt 1 1, executeUpdate", "null, 1", 0},
	} {
		step := prepared("b", test.sql, test.calls)
		f.compare(step, test.want, test.savedTrips)
		f.compare(Begin("b", step).With("end", "rollback"), test.want, test.savedTrips)
	}
	f.compare(prepared("b", update, "setInt 1 1, executeUpdate, getGeneratedKeys").With("keys", true), fmt.Sprint(y.ID), 0)

	const forwardOnly, scrollable = 1003, 1004 // as in java.sql.ResultSet
	f.compare(prepared("b", query, "setInt 1 1, executeQuery").With("type", forwardOnly), "[1]", 1)
	f.compare(prepared("b", query, "setInt 1 1, executeQuery").With("type", scrollable), "[1]", 0)
}

func (f firstStatements) checkDriverProperties() {
	savedTrips := map[string]int64{
		"autosave=always":                     0,
		"autosave=conservative":               0,
		"preferQueryMode=simple":              0,
		"preferQueryMode=extendedForPrepared": 1,
		"defaultRowFetchSize=2":               0,
	}
	if f.Engine != Pgbouncer {
		savedTrips["prepareThreshold=1"] = 1
	}

	for property, saved := range savedTrips {
		db := "b?" + property
		f.post(Transaction(Query(db, "SELECT 1"))).OK()
		f.compare(prepared(db, evaluating("1 / ?"), "setInt 1 0, executeUpdate, setInt 1 1, executeUpdate"), "null, 0", saved)
		f.compare(prepared(db, "SELECT 1 / ?", "setInt 1 0, executeQuery, setInt 1 1, executeQuery"), "null, [1]", saved)
	}
}

func (f firstStatements) checkCancellation(earlier ...Step) {
	y := f.Row("b")
	sleep := evaluating("SELECT pg_sleep(20) AS " + Unique("nap"))
	f.Go(func() {
		f.Eventually("the statement runs", func() bool {
			return len(f.B.Column(f, "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query = '"+sleep+"'")) > 0
		})
		f.post(Op("cancel_prepared")).OK()
	})

	f.post(Transaction(append(earlier, prepared("b", sleep, "executeUpdate"), y.Add(1))...)).OK().Says("57014", "user request")
	y.Is(101)
}

// checkAtMostOnce counts executions with a sequence, which no rollback undoes.
func (f firstStatements) checkAtMostOnce() {
	y := f.Row("b")
	sequence := Unique("executions")
	fail := Unique("fail")
	next := "nextval('" + sequence + "')"
	f.B.Define(f, "CREATE SEQUENCE "+sequence,
		"CREATE FUNCTION "+fail+"(code text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN PERFORM "+next+"; RAISE USING ERRCODE = code; END $$")

	// A begin could raise the first three as well. After the last, the driver considers a retry.
	for _, code := range []string{"42883", "42501", "YC006", "26000"} {
		f.post(Transaction(prepared("b", evaluating(fail+"('"+code+"')"), "executeUpdate"), y.Add(1))).OK().Says(code)
		f.post(Transaction(prepared("b", "SELECT "+fail+"('"+code+"')", "executeQuery"), y.Add(1))).OK().Says(code)
	}
	y.Is(108)

	f.post(Transaction(f.Call(y.Add(1)), Begin("b", prepared("b", evaluating(next), "executeUpdate")))).Fails("second-call")
	f.post(Transaction(f.Call(y.Add(1)), Begin("b", prepared("b", "SELECT "+next, "executeQuery")))).Fails("second-call")
	f.post(Query("b", "SELECT "+next)).OK("9")
}

func (f firstStatements) checkLostSession(earlier ...Step) {
	terminate := prepared("b", evaluating("pg_terminate_backend(pg_backend_pid()), pg_sleep(20)"), "executeUpdate")
	got := f.post(WithoutRetries(append(earlier, terminate)...)).FailsWith(Any, "connection-lost").Last()
	f.Check(strings.HasPrefix(got, "57P01 org.postgresql.util.PSQLException"), "got %q, want the driver's own exception", got)
}

// checkFailingBegin changes a database of its own under a warm pool. Its branches roll back, so it needs no agent.
func checkFailingBegin(c *C) {
	db := c.B.Server.NewDatabase(c)
	pools := c.Pools
	db.Define(c, "CREATE SEQUENCE executions", "CREATE TABLE numbers (n bigint)")
	pools.B = db.Pool(1)
	app := c.StartApp(pools)
	count := prepared("b", "INSERT INTO numbers VALUES (nextval('executions'))", "executeUpdate")
	run := func(steps ...Step) Result {
		return c.PostTo(app, "/run", nil, Transaction(append(steps, Fail(500))...))
	}
	read := Query("b", "SELECT n FROM numbers")

	run(count, read).Fails("other", "failed on purpose").Yields("1", "1")
	db.Declare(c, "app.tenant", "transaction")
	run(count, read).Fails("other", "failed on purpose").Yields("1", "2")

	query := prepared("b", "SELECT nextval('executions')", "executeQuery")
	for i, step := range []Step{Try(count), Try(Begin("b", Try(count), Try(count))), Try(query), Try(Begin("b", Try(query), Try(count)))} {
		db.Do(c, "ALTER SCHEMA concordat RENAME TO hidden")
		run(step).FailsWith("rollback-only", "not-set-up")
		db.Do(c, "ALTER SCHEMA hidden RENAME TO concordat")
		run(count, read).Fails("other", "failed on purpose").Yields("1", fmt.Sprint(3+i))
	}
}

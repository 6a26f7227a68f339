package sdk

import (
	"fmt"
	"slices"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// replayCases are the shrunken programs with which differential testing has found bugs in every library. Those for one
// library are among its own cases, in the same group.
var replayCases = []Case{
	{Name: "replay/a connection reads the id that it has generated", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		insert, lastID := idSteps(c)
		otherReads := OnConnection("a", Query("a", "SELECT '1'"))
		c.Request(insert, lastID).OK("1")
		c.Request(Begin("a", insert, lastID)).OK("2")
		c.Request(insert, OnConnection("a", insert, otherReads, lastID)).OK("4")
		c.Request(OnConnection("a", insert, OnConnection("a", insert, lastID))).OK("6")
	}},
	{Name: "replay/a connection cannot read the id that another has generated", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		insert, lastID := idSteps(c)
		other := OnConnection("a", insert)
		c.Request(OnConnection("a", insert, other, Try(lastID))).FailsWith("rollback-only", "last-value-overwritten")
		c.Request(OnConnection("a", insert, other, c.Row("a").Exec(1), Try(lastID))).FailsWith("rollback-only", "last-value-overwritten")

		connect := Query("a", "SELECT '1'") // Django connects only for the first statement
		c.Request(OnConnection("a", connect, other, Try(lastID))).FailsWith("rollback-only", "last-value-overwritten")
	}},
	{Name: "replay/another connection's UPDATE or DELETE keeps LAST_INSERT_ID", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		insert, lastID := idSteps(c)
		table := withTrigger(c, "INSERT INTO "+serialTable(c, c.A)+" (n) VALUES (LAST_INSERT_ID(7))")
		around := func(other ...Step) Step { return OnConnection("a", insert, OnConnection("a", other...), lastID) }
		update := "UPDATE " + table + " SET n = "

		c.Request(insert, around(Query("a", "SELECT n FROM "+table+" FOR UPDATE"), Exec("a", update+"1"), Exec("a", "DELETE FROM "+table))).OK("2")
		c.Request(around(Exec("a", update+"LAST_INSERT_ID(7)"))).FailsWith("rollback-only", "last-value-overwritten")

		procedure := Unique("inserting")
		c.A.Define(c, fmt.Sprintf("CREATE PROCEDURE %s() %s", procedure, insert["sql"]))
		c.Request(around(Exec("a", "CALL "+procedure+"()"))).FailsWith("rollback-only", "last-value-overwritten")
	}},
	{Name: "replay/another connection's UPDATE may advance a sequence", Layer: DatabaseRule, On: []Engine{Postgres, MariaDB}, Run: func(c *C) {
		sequence := Unique("numbers")
		c.A.Define(c, "CREATE SEQUENCE "+sequence)
		next := fmt.Sprintf(c.Dialect("nextval('%s')", "nextval(%s)"), sequence)
		last := Query("a", fmt.Sprintf(c.Dialect("SELECT currval('%s')", "SELECT lastval(%s)"), sequence))
		update := Exec("a", "UPDATE "+withTrigger(c, c.Dialect("PERFORM ", "DO ")+next)+" SET n = 1")

		c.Request(OnConnection("a", Query("a", "SELECT "+next), update, last)).OK("2")
		c.Request(OnConnection("a", Query("a", "SELECT "+next), OnConnection("a", update), last)).FailsWith("rollback-only", "last-value-overwritten")
	}},
	{Name: "replay/a SET does not change FOUND_ROWS or ROW_COUNT", Layer: DatabaseRule, On: onInnoDB, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		set := Exec("a", "SET @unused = NULL")
		counts := []Step{firstOfThree("a"), foundRows("a"), x.Exec(1), rowCount("a")}
		want := []string{"3", "1", "1"}
		c.Request(set, x.Read(), Begin("a", counts...)).OK(want...)
		x.Is(101)

		if autocommits(c.Target) {
			c.Request(OnConnection("a", slices.Insert(counts, 0, set)...)).OK(want...)
			x.Is(102)
		}
	}},
	{Name: "replay/FOUND_ROWS is refused after a statement of another connection or of the library", Layer: DatabaseRule, On: onInnoDB, BothRoles: true, Run: func(c *C) {
		other := OnConnection("a", Query("a", "SELECT '1'"))
		c.Request(OnConnection("a", firstOfThree("a"), other, Try(foundRows("a")))).FailsWith("rollback-only", "last-value-overwritten")
		c.Request(firstOfThree("a"), Try(Begin("a", foundRows("a")))).FailsWith("rollback-only", "last-value-overwritten")
	}},
	{Name: "replay/another connection's read-only default fails the run, and not only the write", Layer: DatabaseRule, On: withSessions, BothRoles: true, Run: func(c *C) {
		mode := func(access string) Step {
			return Exec("a", c.Dialect("SET SESSION CHARACTERISTICS AS TRANSACTION ", "SET SESSION TRANSACTION ")+access)
		}
		otherWrites := Try(OnConnection("a", c.Row("a").Exec(1)))
		c.Request(OnConnection("a", mode("READ ONLY"), otherWrites, mode("READ WRITE"))).Fails("rollback-only", "session")
	}},
	{Name: "replay/a savepoint replaces an older one with its name", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		savepoint := Exec("a", "SAVEPOINT s")
		program := Begin("a", savepoint, c.Row("a").Exec(1), savepoint, Exec("a", "RELEASE SAVEPOINT s"), Exec("a", "ROLLBACK TO SAVEPOINT s"))
		c.Script(program).Fails(Any, "does not exist")
		c.Transaction(program).Fails(Any, "does not exist")
	}},
}

// autocommits reports whether a statement outside the step begin runs without a local transaction.
func autocommits(target *Target) bool { return !strings.HasPrefix(target.Variant, "sqlalchemy") }

// serialTable creates a table whose ids count from 1, and returns its name.
func serialTable(t T, db *Database) string {
	table := Unique("serials")
	db.Define(t, "CREATE TABLE "+table+" (id serial PRIMARY KEY, n int)")
	return table
}

// withTrigger creates a serialTable with one row, whose update runs a statement.
func withTrigger(c *C, statement string) (table string) {
	table = serialTable(c, c.A)
	if c.Engine.IsPostgres() {
		c.A.Define(c, fmt.Sprintf("CREATE FUNCTION %s() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN %s; RETURN NEW; END $$", table, statement))
		statement = "EXECUTE FUNCTION " + table + "()"
	}
	c.A.Define(c, "INSERT INTO "+table+" (n) VALUES (0)", fmt.Sprintf("CREATE TRIGGER %[1]s AFTER UPDATE ON %[1]s FOR EACH ROW %s", table, statement))
	return table
}

// selectLastID returns the expression for the id that the session has last generated in a serialTable.
func selectLastID(target *Target, table string) string {
	return target.Dialect(fmt.Sprintf("currval('%s_id_seq')", table), "LAST_INSERT_ID()")
}

// idSteps returns steps that insert a row into a new serialTable, and that yield the last id.
func idSteps(c *C) (insert, lastID Step) {
	table := serialTable(c, c.A)
	return Exec("a", "INSERT INTO "+table+" (n) VALUES (0)"), Query("a", "SELECT "+selectLastID(c.Target, table))
}

// firstOfThree is a query after which foundRows yields 3.
func firstOfThree(pool string) Step {
	return Query(pool, "SELECT SQL_CALC_FOUND_ROWS n FROM (SELECT 1 AS n UNION SELECT 2 UNION SELECT 3) AS numbers ORDER BY n LIMIT 1")
}

func foundRows(pool string) Step { return Query(pool, "SELECT FOUND_ROWS()") }
func rowCount(pool string) Step  { return Query(pool, "SELECT ROW_COUNT()") }

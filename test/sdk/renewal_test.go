package sdk

import (
	"fmt"

	"github.com/concordat-tx/concordat/participant/schema"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// listStoredCode does at once what the agent would do within a minute. It affects the whole database, so only the
// cases of TestAdmission may call it.
func listStoredCode(c *C) {
	c.Must(c.A.Server.Process.Setup(c.Context(), c.A.Name, schema.Options{AgentUser: c.A.Name}))
}

// triggeredTable returns a table whose trigger runs a statement before each insert.
func triggeredTable(c *C, statement string) keyTable {
	t := newKeyTable(c)
	c.A.Do(c, fmt.Sprintf("CREATE TRIGGER %[1]s_fill BEFORE INSERT ON %[1]s FOR EACH ROW BEGIN DECLARE found int; %s; SET NEW.n = found; END", t.name, statement))
	c.Cleanup(func() { c.A.Do(c, "DROP TRIGGER "+t.name+"_fill") })
	return t
}

func refusedForSnapshot(c *C, steps ...Step) {
	c.Helper()
	last := len(steps) - 1
	c.Transaction(append(steps[:last:last], Try(steps[last]))...).FailsWith("rollback-only", "isolation-not-declared")
}

var renewalCases = []Case{
	{Name: "L1/a session at REPEATABLE READ gets a new snapshot after plain reads", Layer: DatabaseRule, On: onInnoDB, BothRoles: true, Run: func(c *C) {
		atInnoDBDefault(c, "OFF")
		for _, option := range []bool{false, true} { // a read that waits starts the branch again in any case
			agree := func(program func(keyTable) []Step, results ...string) {
				c.Helper()
				if !option {
					agrees(c, program, results...)
				} else if steps := program(newKeyTable(c)); c.InService {
					c.Transaction(Call(c.App.URL+"/no_read_waits", steps...)).OK(results...)
				} else {
					c.Script(Transaction(steps...).With("no_read_waits", true)).OK(results...)
				}
			}

			// MySQL counts the rows of this query's temporary table as written.
			agree(func(t keyTable) []Step {
				grouped := t.query("SELECT COUNT(*) FROM %s GROUP BY n")
				return []Step{t.otherInserts(0), Begin("strict", grouped), t.otherInserts(-1), Begin("strict", t.insert(), t.count())}
			}, "1", "1", "3")
			agree(func(t keyTable) []Step {
				return []Step{
					Begin("strict", t.count()), t.otherInserts(0), autocommit(t.count()), t.otherInserts(-1),
					Begin("strict", t.count(), t.otherInserts(-2), t.count(), t.insert()),
				}
			}, "0", "1", "2", "2", "1")
		}
	}},
	{Name: "L1/a session at REPEATABLE READ gets no new snapshot that would lose something", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		atInnoDBDefault(c, "OFF")
		t, log := newKeyTable(c), newKeyTable(c)
		c.A.Do(c, "INSERT INTO "+t.name+" VALUES (0, 0)")
		c.A.Define(c, fmt.Sprintf("CREATE FUNCTION %[1]s_add() RETURNS int MODIFIES SQL DATA BEGIN INSERT INTO %[1]s VALUES (1, 1); RETURN 1; END", log.name),
			fmt.Sprintf("CREATE VIEW %[1]s_view AS SELECT %[1]s_add() AS n", log.name))
		writingView, grouped := log.query("SELECT n FROM %s_view"), t.query("SELECT COUNT(*) FROM %s GROUP BY n")

		for _, earlier := range [][]Step{
			{t.insert()},
			{t.query("SELECT id FROM %s FOR UPDATE")},
			{t.query("SELECT CRC32(id) FROM %s")}, // it could be a stored function
			{writingView},
			{writingView, grouped},
			{grouped, writingView},
		} {
			refusedForSnapshot(c, Begin("strict", earlier...), Begin("strict", t.count()))
		}

		x := c.Row("a")
		atRepeatableRead := func(steps ...Step) Step { return Begin("a", steps...).With("isolation", "repeatable-read") }
		read := Query("a", x.Select())
		refusedForSnapshot(c, atRepeatableRead(read, atRepeatableRead(read).With("separate", true)))
		c.Holding(c.Call(atRepeatableRead(read), Try(atRepeatableRead(read)))).FailsWith("rollback-only", "isolation-not-declared")

		// A declared REPEATABLE READ keeps its snapshot.
		c.Transaction(Call(c.App.URL+"/repeatable-read", Begin("strict", t.count()), t.otherInserts(-1), Begin("strict", t.count()))).OK("1", "1")
	}},
	{Name: "L1/a session at SERIALIZABLE keeps the locks of its plain reads", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		SetSession(c, "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE", "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
		x, t := c.Row("strict"), newKeyTable(c)
		isLocked := c.Then(func() { c.Check(x.Locked(), "the branch has lost its lock") })
		c.Transaction(Begin("strict", Query("strict", x.Select())), Begin("strict", t.count()), isLocked).OK("100", "0")
	}},
}

// followsStoredCode gives the database "a" triggers that read, lock or do neither, and a view that locks.
func followsStoredCode(c *C) {
	atInnoDBDefault(c, "OFF")
	t := newKeyTable(c)
	reading := triggeredTable(c, "SELECT COUNT(*) INTO found FROM "+t.name)
	locking := triggeredTable(c, "SELECT COUNT(*) INTO found FROM "+t.name+" FOR UPDATE")
	harmless := triggeredTable(c, "SET found = 1")
	c.A.Define(c, fmt.Sprintf("CREATE FUNCTION %[1]s_lock() RETURNS int READS SQL DATA RETURN (SELECT COUNT(*) FROM %[1]s FOR UPDATE)", t.name),
		fmt.Sprintf("CREATE VIEW %[1]s_view AS SELECT %[1]s_lock() AS n", t.name))
	listStoredCode(c)

	c.Transaction(Begin("strict", t.count()), t.otherInserts(0), autocommit(reading.insert())).OK("0", "1")
	counted := c.A.Column(c, "SELECT n FROM "+reading.name)
	c.Check(fmt.Sprint(counted) == "[1]", "the trigger has counted %v rows, want 1", counted)
	refusedForSnapshot(c, Begin("strict", harmless.insert(), t.count()), autocommit(reading.insert()))
	c.Transaction(Begin("strict", harmless.insert(), t.count()), autocommit(harmless.insert())).OK()

	// Gap locks need REPEATABLE READ, at which a later read is refused.
	for _, locks := range []func() Step{locking.insert, func() Step { return t.query("SELECT n FROM %s_view") }} {
		c.Transaction(autocommit(t.count(), locks())).OK()
		refusedForSnapshot(c, autocommit(harmless.insert()), autocommit(locks()))
		refusedForSnapshot(c, autocommit(locks()), autocommit(t.count()))
	}
	c.Transaction(autocommit(harmless.insert(), harmless.insert(), t.count())).OK()
}

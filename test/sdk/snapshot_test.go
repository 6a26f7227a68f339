package sdk

import (
	"fmt"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

const setRepeatableRead = "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ"

// atInnoDBDefault gives the session of the strict pool the level REPEATABLE READ, and sets MariaDB's snapshot isolation.
func atInnoDBDefault(c *C, snapshotIsolation string) {
	if c.Engine == MariaDB {
		SetSession(c, "SET SESSION tx_isolation = 'REPEATABLE-READ', innodb_snapshot_isolation = "+snapshotIsolation, "SET SESSION tx_isolation = DEFAULT, innodb_snapshot_isolation = DEFAULT")
	} else {
		SetSession(c, setRepeatableRead, "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
	}
}

// withoutRun runs steps without a distributed transaction. It then sets the session's level again, because SQLAlchemy
// resets it when a connection leaves autocommit mode.
func withoutRun(c *C, steps ...Step) Result {
	defer func() { c.Script(Outside(Exec("strict", setRepeatableRead))).OK() }()
	return c.Script(Outside(steps...))
}

// autocommit runs steps in autocommit mode on the strict pool.
func autocommit(steps ...Step) Step { return OnConnection("strict", steps...).With("autocommit", true) }

// A keyTable belongs to one case, so that its gap locks block no other.
type keyTable struct {
	c    *C
	name string
}

func newKeyTable(c *C) keyTable {
	t := keyTable{c, Unique("keys_")}
	c.A.Do(c, "CREATE TABLE "+t.name+" (id bigint PRIMARY KEY, n int)")
	return t
}

// exec and query return steps for the strict pool. The SQL has %[1]s in place of the table's name.
func (t keyTable) exec(sql string) Step  { return Exec("strict", fmt.Sprintf(sql, t.name)) }
func (t keyTable) query(sql string) Step { return Query("strict", fmt.Sprintf(sql, t.name)) }

func (t keyTable) count() Step { return t.query("SELECT COUNT(*) FROM %s") }

func (t keyTable) insert() Step {
	return t.exec(fmt.Sprintf("INSERT INTO %%s (id) VALUES (%d)", Serial.Add(1)))
}

// otherInserts commits a row in another session.
func (t keyTable) otherInserts(id int64) Step {
	return t.c.Then(func() { t.c.A.Do(t.c, fmt.Sprintf("INSERT INTO %s (id) VALUES (%d)", t.name, id)) })
}

// agrees asserts that a program yields these results without a distributed transaction, and also in one.
func agrees(c *C, program func(keyTable) []Step, results ...string) {
	c.Helper()
	withoutRun(c, program(newKeyTable(c))...).OK(results...)
	c.Request(program(newKeyTable(c))...).OK(results...)
}

var snapshotCases = []Case{
	{Name: "L1/at an undeclared REPEATABLE READ, no transaction inherits a snapshot", Layer: DatabaseRule, On: onInnoDB, BothRoles: true, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		first := func(steps ...Step) Step { return Begin("a", steps...).With("isolation", "repeatable-read") }
		for _, later := range []Step{Begin("a", y.Exec(1), x.Read()), forUpdate(y), Begin("a", x.Read()), x.Read()} {
			c.Request(first(x.Exec(1), x.Read()), Try(later)).FailsWith("rollback-only", "isolation-not-declared", "read committed")
		}

		// Writes and locking reads use no snapshot, nor does a query without a table. The first transaction may use its own.
		c.Request(first(x.Exec(1)), forUpdate(x), Begin("a", y.Exec(1)), Query("a", "SELECT 1")).OK("1")
		c.Request(first(x.Read(), y.Exec(1), x.Read()), Query("a", "SELECT 1")).OK("101", "1")
		x.Is(101)
		y.Is(102)
	}},
	{Name: "L1/a session at REPEATABLE READ gives each autocommit statement fresh rows", Layer: DatabaseRule, On: onInnoDB, BothRoles: true, Run: func(c *C) {
		atInnoDBDefault(c, "OFF")
		getOrCreate := func(t keyTable) []Step {
			return []Step{autocommit(t.count(), t.otherInserts(0), t.exec("INSERT IGNORE INTO %s (id) VALUES (0)"), t.count())}
		}
		agrees(c, getOrCreate, "0", Any, "1")
		agrees(c, func(t keyTable) []Step {
			return []Step{autocommit(t.insert(), t.count(), t.otherInserts(0), t.count())}
		}, "1", "1", "2")

		// These local transactions behave the same at READ COMMITTED.
		agrees(c, func(t keyTable) []Step {
			return []Step{
				autocommit(t.insert()), t.otherInserts(0),
				Begin("strict", t.insert(), t.count(), t.insert(), t.exec("UPDATE %s SET n = 1")),
				t.otherInserts(-1), Begin("strict", t.count()),
			}
		}, "1", "1", "3", "1", "4", "5")
	}},
	{Name: "L1/a session at REPEATABLE READ never silently loses its gap locks or repeatable reads", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		atInnoDBDefault(c, "OFF")
		t := newKeyTable(c)
		insertIfEmpty := t.exec("INSERT INTO %[1]s (id) SELECT 0 FROM DUAL WHERE NOT EXISTS (SELECT * FROM %[1]s)")
		lockAll := t.query("SELECT id FROM %s FOR UPDATE")
		for _, later := range []Step{
			Begin("strict", t.count(), t.count()),
			Begin("strict", lockAll),
			Begin("strict", t.exec("UPDATE %s SET n = 1"), t.insert()),
			Begin("strict", insertIfEmpty),
			autocommit(insertIfEmpty),
		} {
			c.Transaction(autocommit(t.insert()), Try(later)).FailsWith("rollback-only", "isolation-not-declared")
		}

		// As the first statement, such a write keeps the level.
		c.Transaction(autocommit(insertIfEmpty), Try(autocommit(t.count()))).FailsWith("rollback-only", "isolation-not-declared")
		c.Transaction(autocommit(insertIfEmpty), Begin("strict", lockAll)).OK("1", "0")

		// Code that asks for READ COMMITTED expects neither.
		c.Script(Transaction(autocommit(t.count()), Begin("strict", lockAll, t.count(), t.count())).With("isolation", "read-committed")).OK("1")
	}},
	{Name: "L1/a session at REPEATABLE READ does not read from the snapshot of a trigger or subquery", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		atInnoDBDefault(c, "OFF")
		visits := newKeyTable(c)
		c.A.Do(c, fmt.Sprintf("CREATE TRIGGER %[1]s_fill BEFORE INSERT ON %[1]s FOR EACH ROW BEGIN DECLARE found int; SELECT COUNT(*) INTO found FROM accounts WHERE id = 0; SET NEW.n = found; END", visits.name))
		lockWithSubquery := func(t keyTable) Step {
			return t.query("SELECT (SELECT COUNT(*) FROM %s) FROM " + visits.name + " LIMIT 1 FOR UPDATE")
		}

		for _, first := range []func(keyTable) Step{func(keyTable) Step { return visits.insert() }, lockWithSubquery} {
			for _, later := range []func(keyTable) Step{
				func(t keyTable) Step { return Begin("strict", t.count()) },
				func(t keyTable) Step { return autocommit(t.count()) },
				func(t keyTable) Step { return Begin("strict", lockWithSubquery(t)) },
			} {
				t := newKeyTable(c)
				withoutRun(c, Begin("strict", first(t)), t.otherInserts(1), later(t)).OK("1")
				c.Transaction(Begin("strict", first(t)), t.otherInserts(2), Try(later(t))).FailsWith("rollback-only", "isolation-not-declared")
			}
		}
	}},
	{Name: "L1/a session at REPEATABLE READ works with a declared level, which all calls of a hold need", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		atInnoDBDefault(c, "OFF")
		account, entries := c.Row("strict"), c.Row("strict")
		sum := Query("strict", entries.Select())
		deposit := c.Then(func() {
			c.A.Do(c, entries.Update(1))
			entries.Is(entries.Balance())
		})
		recount := []Step{account.Exec(0), sum, deposit, Begin("strict", account.Exec(0), sum)} // the UPDATE is the lock

		c.Transaction(recount...).Fails("rollback-only", "snapshot", "read committed")
		before := entries.Balance()
		c.Script(Transaction(recount...).With("isolation", "read-committed")).OK(fmt.Sprint(before + 1))
		c.Transaction(Call(c.App.URL+"/read-committed", recount...)).OK(fmt.Sprint(before + 2))
		c.Transaction(Call(c.App.URL+"/repeatable-read", recount...)).OK(fmt.Sprint(before + 2)) // it has asked to share the snapshot

		// The calls of a hold count as one request.
		c.Holding(Call(c.App.URL+"/repeatable-read", Query("a", entries.Select())), c.Call(Begin("a", Query("a", entries.Select())))).FailsWith("rollback-only", "isolation-not-declared", "whole service")
	}},
	{Name: "L1/a session at REPEATABLE READ gives fresh rows to the autocommit statements of a hold", Layer: DatabaseRule, On: []Engine{MySQL}, Thorough: true, Run: func(c *C) {
		pools := c.Pools
		pools.Strict.Size = 2 // the smallest pool that allows a hold
		app := c.StartApp(pools)
		set := Exec("strict", setRepeatableRead)
		c.PostTo(app, "/run", nil, Outside(OnConnection("strict", set, set.With("direct", true)))).OK()

		t := newKeyTable(c)
		count := app.Call(autocommit(t.count()))
		c.Holding(count, t.otherInserts(0), count).OK("0", "1")
		c.Holding(count, app.Call(Begin("strict", t.count(), t.count()))).FailsWith("rollback-only", "isolation-not-declared", "whole service")
		c.Holding(count, Call(app.URL+"/repeatable-read", autocommit(t.count()))).FailsWith("rollback-only", "isolation-not-declared")
	}},
	{Name: "L1/a session at a level that prevents lost updates keeps it for autocommit statements", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		t := newKeyTable(c)
		if c.Engine == MariaDB {
			atInnoDBDefault(c, "ON")
			c.Transaction(autocommit(t.insert(), Try(t.count()))).FailsWith("rollback-only", "isolation-not-declared")
			c.Transaction(autocommit(t.count(), t.insert())).OK("0", "1")
			return
		}

		SetSession(c, "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE", "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
		x := c.Row("strict")
		isLocked := c.Then(func() { c.Check(x.Locked(), "the read has taken no lock") })
		c.Transaction(autocommit(Query("strict", x.Select())), isLocked, Begin("strict", t.count(), t.count())).OK("100", "0", "0")
	}},
}

package sdk

import (
	"slices"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// separate gives a local transaction a connection of its own, instead of nesting it.
func separate(begin Step) Step { return begin.With("separate", true) }

// outer runs steps, from inside a separate transaction, in the one around it.
func outer(pool string, steps ...Step) Step { return Op("outer", steps...).With("db", pool) }

// pause lets concurrent steps interleave. No assertion depends on its length.
var pause = Sleep(10 * time.Millisecond)

// serialized reports whether concurrent writers have succeeded. A library may refuse them instead, if one has read before
// another's write.
func serialized(r Result) bool {
	r.C.Helper()
	if r.Error.Kind == "" {
		r.OK()
		return true
	}
	r.FailsWith("rollback-only", "transactions-overlap")
	return false
}

// besideOpenWriter runs steps in another task, while a local transaction has added 1 to x. That transaction runs
// meanwhile when the other task has started, and then commits.
func besideOpenWriter(c *C, x *Row, meanwhile Step, other ...Step) Step {
	written := c.Event("the first task has written")
	started := c.Event("the second task has started")
	return Parallel(
		Begin("a", x.Add(1), c.Then(func() { written.Set(); started.Wait() }), meanwhile),
		Try(append([]Step{c.Then(func() { written.Wait(); started.Set() })}, other...)...))
}

var overlapCases = []Case{
	{Name: "L1/overlap: concurrent transactions that lock a row exclude each other", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		debit := Begin("a", x.Read().With("lock", true), pause, x.Add(-30))
		if r := c.Request(Parallel(debit, debit, debit)); serialized(r) {
			r.Yields("100", "70", "40")
			x.Is(10)
		}
	}},
	{Name: "L1/overlap: a transaction that fails or rolls back does not affect concurrent ones", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		good := Try(Begin("a", x.Add(1), pause, x.Add(1)))
		duplicate := Try(Begin("a", y.Add(1), pause, y.Insert(7)))
		if r := c.Request(Parallel(good, duplicate, rolledBack("a", y.Add(2), pause), good)); serialized(r) {
			c.Check(slices.Equal(slices.Sorted(slices.Values(r.Results)), []string{"ok", "ok", "other"}), "%v", r.Message)
			x.Is(104)
		}
	}},
	{Name: "L1/overlap: a writer waits for one that is busy", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		held := c.Row("a")
		run := c.NewRun()
		_, release := held.Hold()
		busy := c.Event("the first writer waits for a lock")
		c.Go(func() { held.Awaited(1); busy.Set(); Linger(); release() })

		run.Call(Parallel(rolledBack("a", held.Exec(1)), Try(c.Then(busy.Wait), Begin("a", x.Add(1))))).OK()
		run.Commit(1)
		x.Is(101)
	}},
	{Name: "L1/overlap: a writer waits for one of another task, however long that pauses", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		y := c.Row("a")
		run := c.NewRun()
		longPause := Sleep(1500 * time.Millisecond) // the result must not depend on its length
		run.Call(besideOpenWriter(c, x, longPause, Begin("a", y.Add(1)))).OK("ok")
		run.Commit(1)
		x.Is(101)
		y.Is(101)
	}},
	{Name: "L1/overlap: after the lock timeout, a writer of another task has a conflict", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		y := c.Row("a")
		refused := c.Event("the second writer has given up")
		steps := besideOpenWriter(c, x, c.Then(refused.Wait), Try(Begin("a", y.Add(1))), c.Then(refused.Set))
		c.NewRun().With(Timeout, time.Second).Call(Try(steps)).Answers(409, "failed conflict lock-timeout").Says("overlap")
	}},
	{Name: "L1/overlap: after the lock timeout, a read of another task runs beside the writer", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		y := c.Row("a")
		read := c.Event("the second task has read")
		run := c.NewRun().With(Timeout, time.Second)
		run.Call(besideOpenWriter(c, x, c.Then(read.Wait), y.Read(), c.Then(read.Set))).OK("100", "ok")
		run.Commit(1)
		x.Is(101)
	}},
	{Name: "L1/overlap: every statement that waits behind others gets its turn", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		write := Begin("a", x.Add(1), pause)
		run := c.NewRun()
		run.Call(Parallel(write, write, y.Read(), write, rolledBack("a", x.Add(1), pause), y.Read(), write)).OK()
		run.Commit(1)
		x.Is(104)
	}},
	{Name: "L1/overlap: after the lock timeout, all waiting reads run beside the writer", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		read := c.Event("the other tasks have read")
		run := c.NewRun().With(Timeout, 2*time.Second)
		run.Call(besideOpenWriter(c, x, c.Then(read.Wait), Parallel(y.Read(), y.Read(), y.Read()), c.Then(read.Set))).OK("100", "100", "100", "ok")
		run.Commit(1)
		x.Is(101)
	}},
	{Name: "L1/overlap: a writer that would wait for its own task fails the run", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		for _, second := range []Step{y.Exec(1).With("direct", true), separate(Begin("a", y.Add(1)))} {
			c.Request(Try(Begin("a", x.Add(1), Try(second)))).FailsWith("rollback-only", "transactions-overlap").Ran(1)
		}
	}},
	{Name: "L1/overlap: a function that writes counts as a writer", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		c.Transaction(Begin("a", x.Add(1), Try(separate(Begin("a", credit(y, 1)))))).FailsWith("rollback-only", "transactions-overlap")
		c.Transaction(rolledBack("a", credit(x, 1), Try(separate(Begin("a", y.Add(1)))))).FailsWith("rollback-only", "transactions-overlap")
	}},
	{Name: "L1/overlap: the end of a reader keeps what others have written meanwhile", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		for _, end := range []string{"rollback", "commit"} {
			user, x := c.Row("a"), c.Row("a")
			reader := func(meanwhile Step) Step { return Begin("a", user.Read(), meanwhile, user.Read()).With("end", end) }
			c.Request(reader(separate(Begin("a", credit(x, 1)))), reader(x.Exec(2).With("direct", true))).OK("100")
			x.Is(103)
		}
	}},
	{Name: "L1/overlap: a reader works beside a writer", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		user, x := c.Row("a"), c.Row("a")
		writer := Begin("a", x.Add(1), outer("a", user.Read()), Try(separate(Begin("a", Query("a", "SELECT nothing")))), x.Add(2))
		c.Request(rolledBack("a", user.Read(), separate(writer))).OK("100", "100", "other")
		x.Is(103)
	}},
	{Name: "L1/overlap: a read beside a writer that has failed succeeds, or fails the run", Once: true, On: onPostgres, Run: func(c *C) {
		x := c.Row("a")
		failed := Begin("a", x.Add(1), Try(Query("a", "SELECT 1/0")), Try(separate(Begin("a", x.Read()))), Fail(500))
		if r := c.Transaction(Try(failed)); serialized(r) {
			r.Yields("100", "ok", "other")
		}
	}},
	{Name: "L1/overlap: a change of the session does not run beside a writer", Once: true, On: onPostgres, Run: func(c *C) {
		x := c.Row("a")
		set := separate(Begin("a", Exec("a", "SET work_mem = '5MB'")))
		c.Transaction(Begin("a", x.Add(1), Try(set))).FailsWith("rollback-only", "transactions-overlap")
	}},
	{Name: "L1/overlap: a transaction whose read has failed beside a writer commits no write", Once: true, On: onPostgres, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		writer := separate(Begin("a", x.Add(1), outer("a", Try(Query("a", "SELECT 1/0")))))
		if r := c.Transaction(Try(Begin("a", y.Read(), writer, y.Add(1)))); serialized(r) {
			x.Is(101)
		}
	}},
	{Name: "L1/overlap: a savepoint does not replace that of a writer with the same name", Once: true, On: onInnoDB, Run: func(c *C) {
		x := c.Row("a")
		set := Exec("a", "SAVEPOINT both_use")
		writer := Begin("a", x.Add(1), set, x.Add(2), Try(separate(Begin("a", set))), Exec("a", "ROLLBACK TO SAVEPOINT both_use"))
		if serialized(c.Transaction(writer)) {
			x.Is(101)
		}
	}},
	{Name: "L1/overlap: a reader keeps its savepoints across another reader", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(Begin("a", x.Read(), rolledBack("a", x.Read(), separate(Begin("a", x.Read())), x.Add(1)), x.Add(2))).OK()
		x.Is(102)
	}},
	{Name: "L1/overlap: a possible lost update fails the run", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		level := protectedLevel(c)
		for _, writes := range [][2]Step{{x.Add(1), x.Add(2)}, {credit(x, 1), credit(x, 2)}} {
			stale := Try(Begin("a", x.Read(), separate(Begin("a", writes[0])), writes[1]))
			c.Script(Transaction(stale).With("isolation", level)).FailsWith("rollback-only", "transactions-overlap")
			c.Transaction(Call(c.App.URL+"/"+level, stale)).FailsWith("rollback-only", "transactions-overlap")
		}
	}},
	{Name: "L1/overlap: a stale read is no error at a level that allows lost updates", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		x, log := c.Row("a"), c.Row("a")
		stale := Begin("a", x.Read(), separate(Begin("a", log.Add(1))), x.Add(1))
		c.Request(stale).OK()

		route := c.Dialect("/read-committed", "/repeatable-read")
		if c.A.Server.Engine == MariaDB && len(c.A.Column(c, "SELECT 1 FROM DUAL WHERE @@GLOBAL.innodb_snapshot_isolation")) > 0 { // the default since 11.6
			route = "/read-committed"
		}
		c.Transaction(Call(c.App.URL+route, stale)).OK()
		x.Is(102)
		log.Is(102)
	}},
	{Name: "L1/overlap: snapshot isolation forbids a lost update", Layer: DatabaseRule, On: []Engine{MariaDB}, Run: func(c *C) {
		// The setting does not outlive the case, because a failed run closes a connection whose session it has changed.
		x := c.Row("a")
		on := Exec("a", "SET SESSION innodb_snapshot_isolation = ON")
		stale := Begin("a", x.Read(), separate(Begin("a", x.Add(1))), x.Add(2))
		c.Transaction(Call(c.App.URL+"/repeatable-read", on, stale)).FailsWith("rollback-only", "transactions-overlap", "update")
	}},
	{Name: "L1/overlap: a dirty read fails a run that would otherwise succeed", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		reader := separate(Begin("a", x.Read()))
		c.Transaction(rolledBack("a", x.Add(1), reader)).FailsWith("rollback-only", "transactions-overlap")
		c.Serve(Begin("a", x.Add(1), reader, Fail(404))).Answers(404, "none")
	}},
}

var localRollbackCases = []Case{
	{Name: "L1/a local rollback around a call that has written forbids the commit", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		call := c.Call(y.Add(1))
		for _, undone := range []Step{
			Try(Begin("a", x.Add(1), call, Fail(500))),
			rolledBack("a", call),
			Begin("a", x.Add(1), rolledBack("a", call)),
			rolledBack("a", Begin("a", x.Add(1), call)),
		} {
			c.Request(undone).Fails("rollback-only")
			y.Unlocked()
		}
	}},
	{Name: "L1/a local rollback around a payload forbids the commit", Layer: ProtocolRule, Run: func(c *C) {
		c.Transaction(rolledBack("a", c.Row("a").Add(1), counter(Unique("key")).add())).Fails("rollback-only")
	}},
	{Name: "L1/a local rollback around a call leaves a failure the application's own", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		fails := Begin("a", x.Add(1), c.Call(y.Add(1)), Fail(402))
		c.Transaction(fails).Fails("other", "failed on purpose")
		y.Unlocked()

		c.Transaction(Try(c.Call(fails)), x.Add(2)).OK("other")
		x.Is(102)
	}},
	{Name: "L1/a local rollback does not affect calls outside it, or those that left nothing", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		c.Request(
			rolledBack("a", x.Add(1), c.Call(y.Read()), Try(c.Call(y.Add(1), Fail(409)))),
			Begin("a", x.Add(2), c.Call(y.Add(2)), rolledBack("a", x.Add(4))),
			rolledBack("a", x.Add(8)),
		).OK()
		x.Is(102)
		y.Is(102)
	}},
	{Name: "L1/a local rollback drops the callbacks registered inside it", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		never := AfterCommit(c.Never("a dropped callback runs"))
		kept := AfterCommit(c.Then(func() {}))
		c.Transaction(rolledBack("a", x.Add(1), never), Begin("a", x.Add(2), kept, rolledBack("a", x.Add(4), never))).OK()
		x.Is(102)
	}},
}

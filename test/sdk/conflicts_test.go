package sdk

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// lockTimeout returns a step that yields the session's lock timeout in milliseconds.
func lockTimeout(c *C, pool string) Step {
	return Query(pool, c.Dialect("SELECT setting FROM pg_settings WHERE name = 'lock_timeout'", "SELECT CAST(@@innodb_lock_wait_timeout * 1000 AS CHAR)"))
}

const (
	lockTimedOut   = "failed conflict lock-timeout"
	connectionLost = "failed conflict connection-lost"
)

// gaveUp is a service's answer after a short wait. Only PostgreSQL has such a lock timeout; elsewhere the agent ends the session.
func gaveUp(c *C) string { return c.Dialect(lockTimedOut, connectionLost) }

// briefest is the shortest lock wait that a library chooses.
const briefest = 5 * time.Millisecond

// The three wait policies of rule L5, for a transaction that has the suite's Timeout and is at most that old.
func waitsLong(h Sent) bool {
	return h.Waits == "long" && between(h.LockWait, Timeout/4-time.Second, Timeout/2)
}
func waitsInQueue(h Sent) bool {
	return h.Waits == "limited" && between(h.LockWait, time.Second, 1500*time.Millisecond)
}
func waitsBriefly(h Sent) bool {
	return h.Waits == "short" && between(h.LockWait, briefest, 150*time.Millisecond)
}

// hurried returns a run with short waits. Its lock wait ends before the agent would end its session.
func hurried(c *C) *Run { return c.NewRun().WithWaits("short", 100*time.Millisecond) }

// checkUntimed asserts that the results of lockTimeout are no limit that could end a wait within the suite's Timeout.
func checkUntimed(c *C, results ...string) {
	c.Helper()
	for _, result := range results {
		ms, err := strconv.Atoi(result)
		limit := time.Duration(ms) * time.Millisecond
		c.Check(err == nil && (c.Engine.IsPostgres() && limit == 0 || between(limit, Timeout-*Free, Timeout+2*time.Second)), "the lock timeout is %s ms", result)
	}
}

// deadlock returns a step after which the suite holds y and waits for x, so that the application's next change of y is
// the victim of a deadlock. The suite then rolls back.
func deadlock(c *C, x, y *Row) Step {
	ballast := []*Row{y, c.Row("a"), c.Row("a"), c.Row("a"), c.Row("a")}
	return c.InRun(1, c.Then(func() {
		tx, release := y.Hold()
		for _, row := range ballast { // InnoDB's victim is the transaction that has changed less
			_, err := tx.Exec(row.Update(1))
			c.Must(err)
		}
		if c.Engine.IsPostgres() { // PostgreSQL's is the one that looks first
			_, err := tx.Exec("SET LOCAL deadlock_timeout = '1h'")
			c.Must(err)
		}
		c.Go(func() { _, _ = tx.Exec(x.Update(77)); release() })
		x.Awaited(77)
	}))
}

var conflictCases = []Case{
	{Name: "L5/only the first error has the database's cause, so a handler's own retry loop ends", Run: func(c *C) {
		// The text of the error is not in the statement, which an ORM may quote.
		x := c.Row("a")
		cause := "try again"
		conflict := Begin("a", Exec("a", c.Dialect(
			"DO 'BEGIN RAISE serialization_failure USING MESSAGE = concat(''try'', '' again''); END'",
			"SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213, MESSAGE_TEXT = 'try' ' again'")))
		c.Serve(conflict).Fails(Any, cause)

		for _, retry := range []Step{Begin("a", x.Add(1)), x.Add(1)} {
			message := c.Serve(Try(conflict), retry).Fails("conflict", "an earlier conflict", "retry the whole transaction").Error.Message
			c.Check(!strings.Contains(message, cause), "the handler would retry again: %s", message)
		}

		c.Transaction(c.Call(c.InRun(1, Try(conflict)), Begin("a", x.Add(1)))).OK()
		x.Is(101)
	}},
	{Name: "L5/all calls of a run have one wait policy, and its branches no lock timeout", Layer: DatabaseRule, Run: func(c *C) {
		spy, sent := c.Spy()
		r := c.Transaction(lockTimeout(c, "a"), spy, c.Call(lockTimeout(c, "b"), spy), lockTimeout(c, "a")).OK(Any, Any, Any)
		checkUntimed(c, r.Results...)

		h := sent(2)
		c.Check(waitsInQueue(h[0]) && waitsInQueue(h[1]) && h[1].LockWait == h[0].LockWait && h[1].Began.Equal(h[0].Began), "the calls: %v", h)
	}},
	{Name: "L5/short waits are a lock timeout only in PostgreSQL, also after a local rollback", Layer: DatabaseRule, Run: func(c *C) {
		r := c.NewRun().WithWaits("short", 4*time.Second).Call(rolledBack("a", lockTimeout(c, "a")), lockTimeout(c, "b"), lockTimeout(c, "a")).OK(Any, Any, Any)
		if c.Engine.IsPostgres() {
			r.Yields("4000", "4000", "4000")
		} else {
			checkUntimed(c, r.Results...)
		}
	}},
	{Name: "L5/a service passes on the wait policy, and gives an older caller the default", Once: true, Run: func(c *C) {
		spy, sent := c.Spy()
		run := hurried(c)
		run.Call(spy).OK()

		expires := time.UnixMilli(time.Now().Add(Timeout).UnixMilli())
		older := replaceParameter(replaceParameter(run.UnsignedHeader(expires), "waits", ""), "began", "")
		c.Post("/run", http.Header{TransactionHeader: {FirstKey.SignRequest(older)}}, spy).OK()

		h := sent(2)
		c.Check(h[0].Waits == "short" && h[1].Waits == "limited" && h[1].Began.Equal(expires.Add(-Timeout)), "the calls: %v", h)
	}},
	{Name: "L5/a deadlock shortens the waits, except after a slow statement, and a retry keeps its age", Once: true, Run: func(c *C) {
		spy, sent := c.Spy()
		slow := c.Replies(409, lockTimedOut+";error=slow-statement")
		c.Transaction(spy, c.InRun(1, c.Replies(409, "failed conflict deadlock")), c.InRun(1, slow)).OK().Ran(3)

		h := sent(3)
		c.Check(waitsInQueue(h[0]) && waitsBriefly(h[1]) && waitsInQueue(h[2]) && h[2].Began.Equal(h[0].Began), "the runs: %v", h)
	}},
	{Name: "L5/a lock timeout shortens the waits only of its own name and client", Once: true, Run: func(c *C) {
		spy, sent := c.Spy()
		loser := Transaction(spy, c.InRun(1, c.Replies(409, lockTimedOut)))
		c.Script(loser, loser, loser.With("name", Unique("other")), proxy(c, nil).with(loser)).OK()

		h := sent(5)
		c.Check(waitsInQueue(h[0]), "the first run: %v", h[0])
		c.Check(waitsBriefly(h[1]) && waitsBriefly(h[2]), "the retry and the next transaction of that name: %v", h[1:3])
		c.Check(waitsInQueue(h[3]) && waitsInQueue(h[4]), "another name and another client: %v", h[3:])
	}},
	{Name: "L5/a conflict that the database has resolved does not shorten the wait", Once: true, Run: func(c *C) {
		spy, sent := c.Spy()
		c.Transaction(spy, c.InRun(1, c.Replies(409, "failed conflict"))).OK()
		c.Check(waitsInQueue(sent(2)[1]), "the retry: %v", sent(2)[1])
	}},
	{Name: "L5/a run that will not be retried waits for a jittered part of its timeout", Once: true, Run: func(c *C) {
		spy, sent := c.Spy()
		single := patient(spy).With("max_retries", 0)
		c.Script(patient(spy, c.InRun(1, c.Replies(409, lockTimedOut))).With("max_retries", 1), single, single, single).OK()

		distinct := map[time.Duration]bool{}
		for _, h := range sent(5)[1:] {
			c.Check(waitsLong(h), "a last run: %v", h)
			distinct[h.LockWait] = true
		}
		c.Check(len(distinct) > 1, "both sides of a deadlock would give up together: %v", distinct)
	}},
	{Name: "L5/an older transaction waits longer", Once: true, Run: func(c *C) {
		const transactions = 16 // the jitter can hide the age in a few of them
		spy, sent := c.Spy()
		Concurrently(transactions, func(int) { c.Transaction(c.InRun(1, Sleep(*Short), c.Replies(409, lockTimedOut)), spy).OK() })

		longer := func(h Sent) bool { return waitsBriefly(h) && h.LockWait > 16*time.Millisecond }
		c.Check(slices.ContainsFunc(sent(transactions), longer), "no retry waits longer than that of a new transaction: %v", sent(transactions))
	}},
	{Name: "L5/a request that holds locks elsewhere waits in the queue for a row", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		run := c.NewRun()
		_, release := x.Hold()
		c.Go(func() { x.Awaited(1); Linger(); release() })

		run.Call(y.Add(1), x.Exec(1)).OK()
		run.Commit(2)
		x.Is(101)
		y.Is(101)
	}},
	{Name: "L5/by default a function runs once, and the error says what a retry repeats", Once: true, Run: func(c *C) {
		byDefault := func(steps ...Step) Step {
			return Op("transaction", steps...).With("timeout", Timeout).With("name", Unique("once"))
		}
		for _, reason := range []string{"lock-timeout", "deadlock", "serialization", "lost-hold", "exhausted", "connection-lost", "interrupted"} {
			c.Script(byDefault(c.Replies(409, "failed conflict "+reason))).Fails("conflict", "can safely run again", "repeats the side effects").Ran(1)
		}

		x := c.Row("a")
		outdated := proxy(c, on{submit: first(c, func(*Message) *Message { return rejection(400, "EXPIRED", "RETRY") })})
		c.Script(outdated.with(byDefault(x.Add(1)))).Fails("conflict", "repeats the side effects").Ran(1)

		// Resending a Submit is no retry.
		electing := proxy(c, on{submit: first(c, func(*Message) *Message { return rejection(503, "NOT_READY", "RESEND") })})
		c.Script(electing.with(byDefault(x.Add(2)))).OK().Ran(1)
		x.Is(102)
	}},
	{Name: "L5/the limit of retries covers every reason, and the error names it", Once: true, Run: func(c *C) {
		for _, limit := range []int{0, 2} {
			c.Script(Transaction(c.Replies(409, lockTimedOut)).With("max_retries", limit)).Fails("conflict", "retries").Ran(1 + limit)
		}
		c.Script(Transaction(c.Replies(409, "failed second-call shop")).With("max_retries", 0)).Fails("second-call").Ran(1)

		for kind, answer := range map[string]Handler{
			"conflict": func(*Message) *Message { return rejection(400, "EXPIRED", "RETRY") },
			Any:        func(request *Message) *Message { return abortedByConflict(c, request) },
		} {
			p := proxy(c, on{submit: first(c, answer)})
			c.Script(p.with(Transaction(c.Row("a").Add(1)).With("max_retries", 0))).Fails(kind).Ran(1)
		}
	}},
	{Name: "L5/an application that limits its own wait can catch the error", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		x, busy := c.Row("a"), c.Row("a")
		_, release := busy.Hold()
		defer release()

		c.Request(x.Add(1), Try(Begin("a", Query("a", busy.Select()+" FOR UPDATE NOWAIT"))), x.Add(2)).OK("other").Ran(1)
		x.Is(103)
		if c.Engine.IsPostgres() {
			c.Request(Try(Begin("a", Exec("a", "SET LOCAL lock_timeout = 20"), busy.Add(1))), x.Add(4)).OK("other").Ran(1)
			x.Is(107)
		}
	}},
	{Name: "L5/an application that resets its lock timeout returns to the branch's", Layer: DatabaseRule, Run: func(c *C) {
		if !c.Engine.IsPostgres() {
			own, reset := Exec("a", "SET innodb_lock_wait_timeout = 40"), Exec("a", "SET innodb_lock_wait_timeout = DEFAULT")
			r := c.Serve(Begin("a", own, lockTimeout(c, "a"), reset, lockTimeout(c, "a")), Fail(500)).Yields("40000", Any, Any)
			checkUntimed(c, r.Last(), c.Serve(OnConnection("a", reset, lockTimeout(c, "a")), Fail(500)).Last())
			return
		}

		busy := c.Row("a")
		_, release := busy.Hold()
		defer release()
		own := Exec("a", "SET LOCAL lock_timeout = '40s'")
		for _, reset := range []string{"SET LOCAL lock_timeout = '0'", "SET LOCAL lock_timeout TO DEFAULT", "RESET lock_timeout"} {
			steps := Begin("a", own, lockTimeout(c, "a"), Exec("a", reset), lockTimeout(c, "a"))
			c.NewRun().WithWaits("short", 9*time.Second).Call(steps, Fail(500)).Yields("40000", Any, "9000")
			c.Serve(steps, Fail(500)).Yields("40000", Any, "0")
			c.NewRun().WithWaits("short", 100*time.Millisecond).Call(Try(Begin("a", own, Exec("a", reset), busy.Add(1)))).Answers(409, lockTimedOut)
		}

		// The limit also applies to the local transactions that follow.
		c.NewRun().WithWaits("short", 9*time.Second).Call(OnConnection("a", Exec("a", "SET lock_timeout = 0"), lockTimeout(c, "a")), Fail(500)).Yields("9000")
	}},
	{Name: "L5/a statement that limits its own wait still has other conflicts", Once: true, On: onPostgres, Run: func(c *C) {
		x := c.Row("a")
		overwrite := c.InRun(1, c.Then(func() { c.A.Do(c, x.Update(1)) }))
		c.Script(Transaction(x.Read(), overwrite, Try(Query("a", x.Select()+" FOR UPDATE NOWAIT"))).With("isolation", "repeatable-read")).OK("101", "ok").Ran(2)
		x.Is(101)
	}},
	{Name: "L5/a lost conflict runs the function again", BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		_, release := y.Hold()
		r := c.Request(c.InRun(2, c.Then(release)), x.Add(1), y.Add(1)).OK()
		c.Check(r.Runs > 1, "%v", r.Message)
		x.Is(101)
		y.Is(101)
	}},
	{Name: "L5/a hidden conflict refuses further statements and calls", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		_, release := y.Hold()
		never := Call(c.Listen(func(*Message) *Message { c.Error("a call was sent after a conflict"); return Reply(200, "none") }))
		refused := c.Ask(func(_ int, soFar Report) []Step {
			release()
			c.Check(fmt.Sprint(soFar.Results[1:]) == "[conflict conflict conflict]", "after the conflict: %q", soFar.Results)
			return nil
		})
		hidden := c.InRun(1, Try(y.Add(1)), Try(x.Add(1)), Try(y.Read()), Try(never), refused)
		r := c.Request(x.Add(1), hidden).OK()
		c.Check(r.Runs > 1, "%v", r.Message)
		x.Is(101)
	}},
	{Name: "L5/a conflict of a locking read counts too", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		_, release := x.Hold()
		defer release()
		hurried(c).Call(Try(Begin("a", x.Read().With("lock", true)))).Answers(409, gaveUp(c))
	}},
	{Name: "L5/a statement that is repeated after a deadlock does not commit alone", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		c.Serve(x.Add(-10), deadlock(c, x, y), Try(y.Add(10)), Try(y.Add(10))).Answers(409, "failed conflict deadlock")
	}},
	{Name: "L5/a deadlock that a procedure hides commits nothing", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		x := c.Row("a")
		y := c.Row("a")
		procedure := Unique("quiet")
		c.A.Define(c, fmt.Sprintf("CREATE PROCEDURE %s() BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; %s; END", procedure, y.Update(10)))
		r := c.Serve(x.Add(-10), deadlock(c, x, y), Try(Exec("a", "CALL "+procedure+"()")))
		c.Check(r.Status >= 400, "%v", r.Message)
	}},
	{Name: "L5/a serialization failure is a conflict", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		x := c.Row("a")
		c.Serve(Try(serializable("a", x.Read(), c.Then(func() { c.A.Do(c, x.Update(2)) }), x.Add(1)))).Answers(409, "failed conflict serialization")
		x.Is(102)
	}},
	{Name: "L5/a locked table is a conflict", Layer: DatabaseRule, Run: func(c *C) {
		table := Unique("migrated")
		c.A.Define(c, "CREATE TABLE "+table+" (n int PRIMARY KEY)")
		conn, err := c.A.Conn(c.Context())
		c.Must(err)
		defer conn.Close()
		_, err = conn.ExecContext(c.Context(), c.Dialect("BEGIN; LOCK TABLE "+table, "LOCK TABLES "+table+" WRITE"))
		c.Must(err)
		defer conn.ExecContext(c.Context(), c.Dialect("ROLLBACK", "UNLOCK TABLES"))
		hurried(c).Call(Exec("a", "INSERT INTO "+table+" VALUES (1)")).Answers(500, gaveUp(c))
	}},
	{Name: "L5/a later use that gets no connection has a conflict", Layer: AdapterRule, Run: func(c *C) {
		c.UseStrict()
		x, y := c.Row("strict"), c.Row("b")
		c.Serve(Query("strict", x.Select()), c.Then(func() {
			c.NewRun().With(Timeout, time.Second).Call(y.Add(1), Try(x.Exec(1))).Answers(409, exhausted)
		})).OK()
	}},
	{Name: "L5/conflicts until the deadline are reported as such, after pauses", Once: true, Run: func(c *C) {
		r := c.Script(Transaction(c.Replies(409, "failed conflict")).With("deadline", *Short)).Fails("conflict")
		c.Check(r.Runs <= 15+int(*Short/time.Second), "%d runs", r.Runs)
	}},
	{Name: "L5/a run that the deadline cuts short does not hide the cause", Once: true, Run: func(c *C) {
		c.Script(Transaction(c.InRun(1, c.Replies(409, "failed conflict")), Sleep(*Short), c.Replies(200, "none")).With("deadline", *Short)).Fails("conflict")
	}},
	{Name: "L5/a retry that cannot start before the deadline does not hide the cause", Once: true, Run: func(c *C) {
		ran := c.Event("the first run has begun")
		untilFirstRun := func(_ int, request *Message) *Message {
			if ran.IsSet() {
				return nil
			}
			return c.ToNode(request)
		}
		p := proxy(c, on{check: untilFirstRun})
		p.transaction().OK() // creating the client must not use up the deadline

		// With a chosen id, each run begins with a request to the cluster.
		conflicting := Transaction(c.Then(ran.Set), c.Replies(409, "failed conflict")).With("id", Unique(IDPrefix))
		c.Script(p.with(conflicting.With("deadline", 2**Short))).Fails("conflict").Ran(1)
	}},
	{Name: "L5/a slow statement is not cut short", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		c.Request(x.Add(1), y.Add(1), Query("b", c.Dialect("SELECT 0 FROM pg_sleep(0.2)", "SELECT SLEEP(0.2)"))).OK("0")
		x.Is(101)
		y.Is(101)
	}},
	{Name: "L5/the application's own timeout is no conflict", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Run: func(c *C) {
		c.Request(Begin("a", Exec("a", "SET LOCAL statement_timeout = 200"), Query("a", "SELECT 0 FROM pg_sleep(20)"))).Fails(Any, "statement timeout").Ran(1)
	}},
	{Name: "L5/cancellation of a parallel call does not block the next run", Layer: AdapterRule, Run: func(c *C) {
		y := c.Row("b")
		prepared := c.Event("the other call has prepared")
		held := c.Listen(func(request *Message) *Message {
			c.Forward(request)
			prepared.Set()
			<-c.Context().Done()
			return nil
		})
		loses := Call(c.Listen(func(*Message) *Message { prepared.Wait(); return Reply(409, "failed conflict") }))
		first := c.InRun(1, Parallel(Call(held, y.Add(1)), loses).With("cancel", true))
		c.Transaction(first, c.Then(y.Unlocked), c.Call(y.Add(1))).OK()
		y.Is(101)
	}},
}

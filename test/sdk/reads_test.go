package sdk

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// protectedLevel is the weakest isolation level at which the database prevents lost updates by default.
func protectedLevel(c *C) string { return c.Dialect("repeatable-read", "serializable") }

// wantOnlyAdvice asserts a second call whose error has this remedy, and no other.
func wantOnlyAdvice(r Result, want string) {
	r.C.Helper()
	message := r.Fails("second-call", want).Error.Message
	for _, remedy := range []string{"hold option", "independent option", "longer timeout"} {
		r.C.Check(remedy == want || !strings.Contains(message, remedy), "the error also advises %q: %s", remedy, message)
	}
}

// protectedCall returns a call of the route with that level.
func protectedCall(c *C, steps ...Step) Step { return Call(c.App.URL+"/"+protectedLevel(c), steps...) }

// wantReads asserts the participants in which a response reports protected reads.
func wantReads(r Result, participants ...string) {
	r.C.Helper()
	got := slices.Sorted(strings.SplitSeq(r.Parameter("read"), "+"))
	r.C.Check(strings.Join(got, "+") == strings.Join(participants, "+"), "want protected reads in %q, got %v", participants, r.Message)
}

var protectedReadCases = []Case{
	{Name: "L3/reads: a write after a protected read fails, and names the option", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("b")
		for _, read := range []Step{
			protectedCall(c, x.Read()),
			Try(protectedCall(c, x.Read(), Fail(404))),
			c.Call(Begin("b", x.Read()).With("isolation", protectedLevel(c))),
			Try(c.Call(protectedCall(c, x.Read()), Fail(404))),
		} {
			c.Request(read, Try(c.Call(x.Add(1)))).Fails("second-call", c.B.Participants[0], "hold option").Ran(1)
			x.Unlocked()
		}
	}},
	{Name: "L3/reads: so does a write of the request that made the call", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		c.Request(protectedCall(c, x.Read()), x.Add(1)).Fails("second-call").Ran(1)
	}},
	{Name: "L3/reads: after a 404 that has locked, called or written, a write needs the option", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		token := c.Row("a")
		missing := c.AbsentRow("a")
		procedure := Unique("look_up")
		c.A.Define(c, "CREATE PROCEDURE "+procedure+"() "+c.Dialect("LANGUAGE sql AS 'SELECT 1'", "DO 1"))

		lock := Query("a", missing.Select()+" FOR UPDATE")
		for i, lookUp := range []Step{
			Begin("a", lock),
			rolledBack("a", lock),
			Exec("a", "CALL "+procedure+"()"),
			Begin("a", token.Add(1), x.Read()),
		} {
			get := Try(protectedCall(c, lookUp, Fail(404)))
			put := c.Call(x.Add(1))
			c.Transaction(get, put).Fails("second-call", "hold option").Ran(1)
			x.Unlocked()

			c.Holding(get, put).OK()
			x.Is(int64(101 + i))
		}
	}},
	{Name: "L3/reads: a failed call reports the reads of the holds that it drops", Once: true, Run: func(c *C) {
		x, token := c.Row("a"), c.Row("a")
		get := stock(c).Call(protectedCall(c, token.Add(1), x.Read()), Fail(404))
		c.Holding(Try(get), c.Call(x.Add(1))).Fails("second-call", "failed call").Ran(1)
	}},
	{Name: "L3/reads: a failed call cannot go on if the answer to its drop is lost", Once: true, Run: func(c *C) {
		for _, answer := range []*Message{nil, Reply(502), Reply(200), Reply(200, "none;read=P"), Reply(409, lostHold)} {
			r := c.NewHoldingRun().Call(endsWith(c, answer), Fail(404))
			c.Check(r.Receipts() == lostHold, "want %q, got %v", lostHold, r.Message)
		}
	}},
	{Name: "L3/reads: the drop of a hold that has ended cannot report its reads", Once: true, Run: func(c *C) {
		run := c.NewHoldingRun()
		ticket := run.Post("/"+protectedLevel(c), c.Row("a").Read()).OK().Parameter("hold")
		wantReads(run.End("drop").Answers(200, "none"), c.A.Participants...)

		run.Tickets[ServiceName] = ticket
		r := run.End("drop")
		c.Check(r.Receipts() == lostHold, "want %q, got %v", lostHold, r.Message)
	}},
	{Name: "L3/reads: a drop during a call does not hide the reads of that call", Once: true, Run: func(c *C) {
		run := c.NewHoldingRun()
		run.Post("/"+protectedLevel(c), c.Row("a").Read()).OK()

		read := c.Event("the second call has read")
		header := run.Header()
		second := []Step{c.Row("b").Read(), c.Then(func() { read.Set(); Linger() })}
		c.Go(func() { _, _ = c.App.Post(c.Context(), "/"+protectedLevel(c), header, second...) }) // the drop may cancel it
		read.Wait()

		r := run.End("drop")
		c.Check(strings.HasPrefix(r.Receipts(), "failed ") || strings.Contains(r.Parameter("read"), c.B.Participants[0]), "%v", r.Message)
	}},
	{Name: "L3/reads: a failed call that has lost its connection does not hide its reads", Layer: DatabaseRule, On: withSessions, Run: func(c *C) {
		for _, run := range []*Run{c.NewRun(), c.NewHoldingRun()} {
			x := c.Row("a")
			identify, end := endSession(c)
			lose := c.Then(func() { end(); x.Unlocked() })

			r := run.Post("/"+protectedLevel(c), append(identify, forUpdate(x), lose, Fail(404))...)
			if runGoesOn := !strings.HasPrefix(r.Receipts(), "failed "); runGoesOn {
				wantReads(r, c.A.Participants...)
			}
		}
	}},
	{Name: "L3/reads: a call fails if its database cannot tell whether its reads are protected", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		db := c.B.Server.NewDatabase(c) // nothing is prepared there, so it needs no agent
		pools := c.Pools
		pools.B = db.Pool(1)
		app := c.StartApp(pools)

		read := Query("b", "SELECT count(*) FROM accounts")
		found, notFound := Call(app.URL+"/repeatable-read", read), Try(Call(app.URL+"/repeatable-read", read, Fail(404)))
		c.Transaction(found, notFound).OK()

		db.Do(c, "DROP FUNCTION concordat.protected_reads")
		c.Check(c.Transaction(found).Error.Kind != "", "the call has succeeded")
		c.Transaction(notFound).Fails("rollback-only")
	}},
	{Name: "L3/reads: a branch that a forgotten step began keeps its reads protected, or reports them", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		token := c.Row("b")
		run := c.NewHoldingRun()
		route := "/" + protectedLevel(c)
		ticket := run.Post(route, x.Read()).OK().Parameter("hold")
		run.Post(route, token.Add(1), y.Read()).OK("100")

		run.Tickets[ServiceName] = ticket
		next := run.Post(route, x.Read()).OK()
		switch {
		case next.HasParameter("read"):
			wantReads(next, c.B.Participants...)
		case c.Engine.IsPostgres():
			c.B.Do(c, y.Update(1))
			y.Is(101)
			run.Post(route, token.Read(), y.Read()).OK("100", "100")
		default:
			c.Check(y.Locked(), "the row is unlocked, so the next call could lose an update")
			run.Post(route, token.Read()).OK("100")
		}
		run.End("drop").OK()
	}},
	{Name: "L3/reads: a held write may follow a plain 404, a locking read that succeeds, or a failed write", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		for _, first := range [][]Step{{x.Read(), Fail(404)}, {forUpdate(x)}, {forUpdate(x), x.Add(10), Fail(503)}} {
			c.Holding(Try(protectedCall(c, first...)), protectedCall(c, x.Add(1))).OK()
		}
		x.Is(103)
	}},
	{Name: "L3/reads: a response lists the protected reads, and no others", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		run := c.NewRun()
		protected := "/" + protectedLevel(c)
		wantReads(run.Post(protected, x.Read()).Answers(200, "none"), c.A.Participants...)
		wantReads(run.Post(protected, y.Read(), Fail(404)).Answers(404, "none"), c.B.Participants...)

		wantReads(run.Post("/read-committed", y.Read()).OK())
		wantReads(run.Post(protected, independent, y.Read()).OK())
		wantReads(run.Post(protected, y.Exec(1), Fail(503)).Answers(503, "none"))
	}},
	{Name: "L3/reads: repeated and READ ONLY reads work, but share no snapshot and keep no locks", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		readOnly := c.Call(Begin("b", y.Read()).With("isolation", protectedLevel(c)).With("read_only", true))
		change := c.Then(func() { c.B.Do(c, y.Update(1)) })
		c.Transaction(protectedCall(c, y.Read()), change, readOnly, change, readOnly, x.Add(1)).OK("100", "101", "102")
		x.Is(101)
		y.Is(102)
	}},
	{Name: "L3/reads: a write may follow a read that was not protected", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(Call(c.App.URL+"/read-committed", x.Read()), c.Call(x.Add(1))).OK()
		x.Is(101)
	}},
	{Name: "L3/reads: the session's own level or snapshot isolation protects a read", Layer: DatabaseRule, On: withSessions, Run: func(c *C) {
		switch c.Engine {
		case Postgres:
			SetSession(c, "SET default_transaction_isolation = 'repeatable read'", "RESET default_transaction_isolation")
		case MariaDB:
			SetSession(c, "SET SESSION innodb_snapshot_isolation = ON", "SET SESSION innodb_snapshot_isolation = DEFAULT")
		default:
			SetSession(c, "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE", "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
		}

		x := c.Row("a")
		route := "/run"
		if c.Engine == MariaDB {
			route = "/repeatable-read"
		}
		c.Transaction(Call(c.App.URL+route, Query("strict", x.Select())), c.Call(x.Add(1))).Fails("second-call", "hold option")
	}},
	{Name: "L3/reads: a write may follow a read on a read replica", On: []Engine{Postgres}, Once: true, Thorough: true, Run: func(c *C) {
		x := c.Row("b")
		standby, err := c.B.Server.Process.(*dbserver.Postgres).Standby(c.Context())
		c.Must(err)
		c.Cleanup(func() { c.Must(standby.Close()) })

		pools := c.Pools
		pools.B.Port = standby.Port()
		read := Call(c.StartApp(pools, "SERVICE_NAME=catalog").URL+"/repeatable-read", x.Read())
		c.Transaction(read, read, c.Call(x.Add(1))).OK("100", "100")
		c.Holding(read, read, c.Call(x.Add(1))).OK()
		x.Is(102)
	}},
	{Name: "L3/advice: a call-back into the service's database", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		itself := c.Listen(func(request *Message) *Message {
			response := c.Forward(request)
			Result{Response: Response{Message: response}, C: c}.Says("loops back", "independent", "can lose updates")
			return response
		})
		c.Holding(c.Call(x.Add(1), Call(itself, Try(x.Add(1))))).Fails("second-call", "loops back")
	}},
	{Name: "L3/advice: a service and its caller on one database", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		c.Holding(x.Add(1), c.Call(x.Add(1))).Fails("second-call", "same database", "can lose updates")
		c.Holding(c.Call(y.Add(1)), y.Add(1)).Fails("second-call", "same database", "can lose updates")

		message := c.Transaction(c.Call(y.Add(1)), y.Add(1)).Fails("second-call", "same database", "in a caller").Error.Message
		c.Check(!strings.Contains(message, "hold option"), "a hold cannot help: %s", message)

		// If the caller comes first, the service cannot tell whose branch it has met.
		c.Transaction(x.Add(1), c.Call(x.Add(1))).Fails("second-call", "the caller", "same database", "the route's independent option", "in a caller")

		z := c.Row("b")
		route := c.App.URL + "/independent"
		c.Transaction(independent, Call(route, y.Add(1)), z.Add(1)).OK()
		c.Holding(independent, z.Add(1), Call(route, y.Add(1)), Call(route, y.Add(1))).OK()
		y.Is(103)
		z.Is(102)
	}},
	{Name: "L3/advice: a message has it once, although the service's response has it too", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		for advice, result := range map[string]Result{
			"hold option":   c.Transaction(c.Call(x.Add(1)), Try(c.Call(Try(x.Add(1))))),
			"same database": c.Holding(y.Add(1), Try(c.Call(Try(y.Add(1))))),
		} {
			message := result.Fails("second-call").Error.Message
			c.Check(strings.Count(message, advice) == 1, "want %q once: %s", advice, message)
		}
	}},
	{Name: "L3/advice: two calls that reach one service need only a hold", Once: true, Run: func(c *C) {
		x := c.Row("a")
		other := stock(c)
		write := c.Call(x.Add(1))
		for _, calls := range [][]Step{{write, write}, {other.Call(write, write)}, {other.Call(write), write}, {write, other.Call(write)}} {
			wantOnlyAdvice(c.Script(Transaction(calls...).With("max_retries", 0)), "hold option")
			x.Unlocked()
			c.Holding(calls...).OK()
		}
		x.Is(108)

		wantOnlyAdvice(c.Transaction(protectedCall(c, x.Read()), write), "hold option")
	}},
	{Name: "L3/advice: a call that is repeated after a timeout needs a longer one", Once: true, Run: func(c *C) {
		// The first of each two responses comes too late. Either the gateway repeats that call, or the client does.
		repeats := c.Listen(func(request *Message) *Message {
			c.Forward(request)
			return c.Forward(request)
		})
		var calls atomic.Int64
		givesUp := c.Listen(func(request *Message) *Message {
			response := c.Forward(request)
			if calls.Add(1)%2 == 1 {
				return Reply(http.StatusGatewayTimeout)
			}
			return response
		})
		waits := c.Listen(c.Forward)

		for _, hold := range []bool{false, true} {
			run := func(steps ...Step) Result {
				return c.Script(Transaction(steps...).With("hold", hold).With("max_retries", 0))
			}
			write := func(gateway string) Step { return Call(gateway, c.Row("b").Add(1)) }

			wantOnlyAdvice(run(write(repeats)), "longer timeout")
			wantOnlyAdvice(run(c.Row("a").Add(1), Try(write(givesUp)), write(givesUp)), "longer timeout")

			if !hold { // a ticket does not name its database
				wantOnlyAdvice(run(stock(c).Call(c.Row("a").Add(1)), write(repeats)), "longer timeout")
			}

			// The caller's own branch might be the first one too.
			run(c.Row("a").Add(1), write(repeats)).Fails("second-call", "longer timeout", "same database")

			x := c.Row("b")
			run(Call(waits, x.Add(1))).OK()
			x.Is(101)
		}
	}},
	{Name: "L3/advice: two services on one database", Once: true, Run: func(c *C) {
		x := c.Row("a")
		y := c.Row("a")
		other := stock(c)
		for _, hold := range []bool{false, true} {
			both := Transaction(c.Call(x.Add(1)), other.Call(y.Add(1))).With("hold", hold).With("max_retries", 0)
			message := c.Script(both).Fails("second-call", "same database", "the route's independent option", "can lose updates").Error.Message
			c.Check(!strings.Contains(strings.ToLower(message), "retr"), "a retry cannot help: %s", message)
			c.Check(!strings.Contains(message, "hold option"), "a hold cannot help: %s", message)
			c.Check(hold || strings.Contains(message, "services "+ServiceName+" and stock"), "the services are not named: %s", message)

			c.Script(Transaction(Call(c.App.URL+"/independent", x.Add(1)), Call(other.URL+"/independent", y.Add(1))).With("hold", hold)).OK()
		}
		x.Is(102)
		y.Is(102)

		c.Holding(c.Call(independent, x.Add(1)), other.Call(independent, y.Add(1)), c.Call(independent, x.Add(1))).OK()
		x.Is(104)
		y.Is(103)
	}},
}

// These run alone. Beside other cases, a run can keep its locks for longer than the others wait, until one gives up.
var depositCases = []Case{
	{Name: "H1/deposits: none is lost under SERIALIZABLE, with two replicas", Once: true, Alone: true, Run: func(c *C) {
		deposit100(c, roundRobin(c, c.App, replica(c))+"/serializable", "")
	}},
	{Name: "H1/deposits: none is lost with FOR UPDATE, with two replicas", Once: true, Alone: true, Run: func(c *C) {
		deposit100(c, roundRobin(c, c.App, replica(c))+"/run", " FOR UPDATE")
	}},
	{Name: "H1/deposits: none is lost in this variant and database", Thorough: true, Alone: true, Run: func(c *C) {
		deposit100(c, c.App.URL+"/serializable", "")
		deposit100(c, c.App.URL+"/run", " FOR UPDATE")
	}},
}

// deposit100 lets four clients make 25 deposits each. A deposit gets the balance in one call, and puts it in the next.
func deposit100(c *C, service, locking string) {
	c.Ctx = c.T.Context() // on a busy machine, this takes longer than a case may

	// PostgreSQL's predicate locks cover whole pages, so a shared table would make other cases fail.
	table := Unique("savings")
	c.A.Define(c, "CREATE TABLE "+table+" (id int PRIMARY KEY, balance int)", "INSERT INTO "+table+" VALUES (1, 0)")
	balance := "SELECT balance FROM " + table + " WHERE id = 1"

	get := Call(service, Begin("a", Query("a", balance+locking)))
	put := c.Ask(func(_ int, soFar Report) []Step {
		return []Step{Call(service, Begin("a", Exec("a", fmt.Sprintf("UPDATE %s SET balance = %s + 1 WHERE id = 1", table, soFar.Last()))))}
	})
	var commits atomic.Int64
	Concurrently(4, func(int) {
		for range 25 {
			c.Script(patient(get, put).With("hold", true)).OK()
			commits.Add(1)
		}
	})

	got := c.A.Column(c, balance)[0]
	c.Check(got == "100", "%d of 100 deposits have committed, and the balance is %s", commits.Load(), got)
}

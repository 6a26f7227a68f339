package sdk

import (
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"path"
	"slices"
	"strconv"
	"sync"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// loneRow is a row in a table of its own. PostgreSQL's predicate locks cover whole pages, so in a shared table the
// serializable transactions of other cases would overwrite what a case has read.
type loneRow struct {
	c           *C
	pool, table string
	db          *Database
}

func newLoneRow(c *C, pool string) loneRow {
	k := loneRow{c: c, pool: pool, table: Unique("lone"), db: map[string]*Database{"a": c.A, "b": c.B}[pool]}
	k.db.Define(c, "CREATE TABLE "+k.table+" (id int PRIMARY KEY, n int)", "INSERT INTO "+k.table+" VALUES (1, 100)")
	return k
}

func (k loneRow) query() string { return "SELECT n FROM " + k.table + " WHERE id = 1" }
func (k loneRow) read() Step    { return Query(k.pool, k.query()) }

func (k loneRow) add(n int) Step {
	return Exec(k.pool, fmt.Sprintf("UPDATE %s SET n = n + %d WHERE id = 1", k.table, n))
}

// is asserts the committed value.
func (k loneRow) is(want int) {
	k.c.Helper()
	got := k.db.Column(k.c, k.query())[0]
	k.c.Check(got == strconv.Itoa(want), "the row in pool %s has %s, want %d", k.pool, got, want)
}

// wantConfirmed asserts whether a response confirms the level.
func wantConfirmed(r Result, want bool) Result {
	r.C.Helper()
	r.C.Check(r.HasParameter("serializable") == want, "want the confirmation %v, got %v", want, r.Message)
	return r
}

// forwardSerializable is C.Forward for the route that declares SERIALIZABLE.
func forwardSerializable(c *C, request *Message) *Message {
	return c.ForwardTo(c.App, &Message{Method: request.Method, Path: "/serializable", Header: request.Header, Body: request.Body})
}

// cannotGoOn are words of the error after a response without a confirmation.
const cannotGoOn = "a serializable transaction cannot continue"

// validations keeps the serializable cases of other applications out of PostgreSQL while such a case runs alone. Alone only
// reserves the application, and with -targets several applications share a database. A validation reads the markers of all
// prepared branches, so PostgreSQL would abort a writer that the case expects to wait.
var validations sync.RWMutex

// lockValidations waits until a case may run.
func lockValidations(engine Engine, k Case) (unlock func()) {
	isSerializableCase := slices.ContainsFunc(serializableCases, func(other Case) bool { return other.Name == k.Name })
	usesPostgres := engine == Postgres || engine == Pgbouncer

	switch {
	case !isSerializableCase || !usesPostgres:
		return func() {}
	case k.Alone:
		validations.Lock()
		return validations.Unlock
	default:
		validations.RLock()
		return validations.RUnlock
	}
}

// A case in which a prepared branch is stale runs alone, because all serializable branches of its database wait for that.
var serializableCases = []Case{
	{Name: "L17/a service passes the level on and confirms it, but only if the caller has asked", Layer: ProtocolRule, Run: func(c *C) {
		asked := make(chan bool, 16)
		spy := Call(c.Listen(func(request *Message) *Message {
			c.Sent(request)
			asked <- request.HasParameter("serializable")
			return Reply(200, "none;serializable")
		}))

		c.Script(Serializable(spy, c.CallSerializable(spy))).OK()
		c.Check(<-asked, "the caller's call lacks the parameter")
		c.Check(<-asked, "the service's call lacks the parameter")

		c.Script(Transaction(spy, c.CallSerializable(spy)).With("isolation", "repeatable-read")).OK()
		c.Check(!<-asked, "the caller's call has the parameter")
		c.Check(!<-asked, "the service's call has the parameter")

		wantConfirmed(c.NewSerializableRun().Call().Answers(200, "none"), true)
		wantConfirmed(c.NewRun().Post("/serializable").Answers(200, "none"), false)
	}},
	{Name: "L17/a route that does not declare the level refuses before its handler runs", Layer: AdapterRule, Run: func(c *C) {
		for _, route := range []string{"/run", "/read-committed", "/repeatable-read"} {
			call := Try(Call(c.App.URL+route, c.Never("the handler runs")))
			for _, hold := range []bool{false, true} {
				c.Script(Serializable(call).With("hold", hold)).
					FailsWith("rollback-only", "not-serializable", "first move every writer", "with retries", "only then").Ran(1)
			}
		}
	}},
	{Name: "L17/advice: move every writer to the level, and only then declare it", Layer: DatabaseRule, Alone: true, Run: func(c *C) {
		serializableCaller := func(handler Step) Step { return Serializable(c.CallSerializable(handler)) }
		usualCaller := func(handler Step) Step { return Transaction(c.Call(handler)) }

		c.Check(reserveTwice(c, "read-committed", usualCaller) == "60", "the handler is wrong at its own level")
		c.Check(reserveTwice(c, "serializable", usualCaller) == "60", "the first step has broken the handler")
		c.Check(reserveTwice(c, "serializable", serializableCaller) == "60", "the second step has broken the handler")

		// Only PostgreSQL needs the first step, because InnoDB's serializable reads see the latest commit.
		got := reserveTwice(c, "read-committed", serializableCaller)
		want := c.Dialect("120", "60")
		c.Check(got == want, "without the first step, %s are reserved; want %s", got, want)
	}},
	{Name: "L17/a weaker level of a local transaction is raised", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		work := Begin("a", isSerializable(c, "a", x)...).With("isolation", "read-committed")
		if c.InService {
			work = c.CallSerializable(work)
		}
		c.Script(Serializable(work)).OK()
	}},
	{Name: "L17/a branch that only read has a receipt, and a writer waits for its decision", Layer: DatabaseRule, Alone: true, Run: func(c *C) {
		x := newLoneRow(c, "a")
		for i, read := range []Step{x.read(), rolledBack("a", x.read()), Begin("a", x.read()).With("read_only", true)} {
			reader := c.NewSerializableRun()
			wantConfirmed(reader.Call(read).OK(strconv.Itoa(100+i)), true)

			hasty := c.NewSerializableRun().With(Timeout, briefest)
			hasty.Call(Try(x.add(10))).Answers(409, gaveUp(c))
			c.Check(hasty.Prepared() == 0, "a branch without a receipt is still prepared")

			writer := c.NewSerializableRun()
			answered := c.Event("the writer has its receipt")
			wait := c.Go(func() { writer.Call(x.add(1)).OK(); answered.Set() })
			Linger()
			c.Check(!answered.IsSet(), "the writer has not waited")

			reader.Commit(1)
			wait()
			writer.Commit(1)
		}
		x.is(103)
	}},
	{Name: "L17/a branch whose reads were overwritten gets no receipt, and is rolled back at once", On: onPostgres, Alone: true, Run: func(c *C) {
		x := newLoneRow(c, "a")
		overwrite := func() { c.Script(Serializable(x.add(1))).OK() }

		run := c.NewSerializableRun()
		run.Call(x.read(), c.Then(overwrite)).Answers(409, "failed conflict serialization")
		c.Check(run.Prepared() == 0, "the branch is still prepared")

		held := c.NewSerializableRun()
		held.Tickets = map[string]string{}
		wantConfirmed(wantHold(held.Call(x.read(), Fail(404)), true), true)
		overwrite()
		held.End("prepare").Answers(409, "failed conflict serialization")
		c.Check(held.Prepared() == 0, "the held branch is still prepared")
	}},
	{Name: "L17/a write skew across two databases is a conflict, which is retried", Layer: DatabaseRule, On: onPostgres, BothRoles: true, Alone: true, Run: func(c *C) {
		x, y := newLoneRow(c, "a"), newLoneRow(c, "b")
		on := func(step Step) Step {
			if c.InService {
				return c.CallSerializable(step)
			}
			return step
		}
		other := c.Ask(func(run int, _ Report) []Step {
			if run == 1 {
				c.Script(Serializable(on(y.read()), on(x.add(-100)))).OK("100", Any)
			}
			return nil
		})

		r := c.Script(Serializable(on(x.read()), other, on(y.add(-100))).With("hold", true)).OK()
		c.Check(r.Runs > 1 && r.Results[len(r.Results)-2] == "0", "both have committed without seeing the other: %v", r.Message)
	}},
	{Name: "L17/a run never commits in one phase, and submits its reads", Layer: ProtocolRule, Run: func(c *C) {
		x := newLoneRow(c, "a")
		for _, work := range []Step{x.add(1), x.read()} {
			p := proxy(c, nil)
			c.Script(p.with(Serializable(work).With("one_phase", true))).OK().Phases(2)
			c.Check(len(p.sent(submit)) > 0, "the run has sent no Submit")
		}
		x.is(101)
	}},
	{Name: "L17/a run cannot go on after a response that does not confirm the level", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		for _, call := range []Step{c.Replies(200, "none"), c.Replies(404, "none"), c.Replies(404), c.Replies(500)} {
			if c.InService {
				call = c.CallSerializable(Try(call))
			}
			c.Script(Serializable(Try(call))).FailsWith("rollback-only", "not-serializable").Ran(1)
		}
		c.Script(Serializable(Try(c.Replies(404, "none;serializable")))).OK("other")
	}},
	{Name: "L17/a failed service confirms nothing that its own call has not confirmed", Layer: ProtocolRule, Run: func(c *C) {
		for _, tickets := range []map[string]string{nil, {}} {
			run := c.NewSerializableRun()
			run.Tickets = tickets
			wantConfirmed(run.Call(c.Replies(404, "none")).Answers(500, "none"), false)
		}
	}},
	{Name: "L17/the prepare of a hold must confirm the level too", Layer: ProtocolRule, Run: func(c *C) {
		service := c.Listen(func(request *Message) *Message {
			if request.HasParameter("end") {
				return Reply(200, "none;hold=stock@done")
			}
			return Reply(200, "none;serializable;hold="+foreignTicket("stock"))
		})
		c.Script(Serializable(Call(service)).With("hold", true)).FailsWith("rollback-only", "not-serializable")
	}},
	{Name: "L17/without a hold a failed call ends its reads, so the run can only fail", Run: func(c *C) {
		x, y := newLoneRow(c, "a"), newLoneRow(c, "b")
		findsNoRow := Exec("a", "UPDATE "+x.table+" SET n = 0 WHERE id = 2") // a write can answer a question too

		words := []string{cannotGoOn, "hold option"}
		if isRPC, _ := path.Match(withRPC, c.Variant); !isRPC { // such a call has neither this URL nor an HTTP status
			words = append(words, "/serializable", "404")
		}

		for i, lookUp := range []Step{x.read(), findsNoRow, c.CallSerializable(x.read())} {
			get, put := c.CallSerializable(lookUp, Fail(404)), c.CallSerializable(y.add(1))
			c.Script(Serializable(Try(get), put)).Fails("rollback-only", words...)
			c.Script(Serializable(get, put)).Fails("other", "failed on purpose")
			y.is(100 + 2*i)

			// The advice. A service that calls itself cannot hold, so another one takes its place.
			if lookUp["op"] == "call" {
				get = Call(stock(c).URL+"/serializable", lookUp, Fail(404))
			}
			c.Script(Serializable(Try(get), put, put).With("hold", true)).OK()
			y.is(102 + 2*i)
		}
	}},
	{Name: "L17/a run goes on after a call that has failed before any work, or got no response", Layer: ProtocolRule, Run: func(c *C) {
		x := newLoneRow(c, "a")
		silent := Call(c.Listen(func(*Message) *Message { return nil }))
		c.Script(Serializable(Try(c.CallSerializable(Fail(400))), Try(silent), x.add(1))).OK()
		x.is(101)
	}},
	{Name: "L2/a handled exception ends the reads of a serializable request unless it is held", Layer: AdapterRule, Run: func(c *C) {
		handled := c.CallSerializable(newLoneRow(c, "a").read(), Op("throw"))
		c.Script(Serializable(handled)).FailsWith("rollback-only", "not-serializable", "hold option")
		c.Script(Serializable(handled).With("hold", true)).OK("handled")
	}},
	{Name: "L17/a failed call whose own calls have written ends their reads, also in a hold", Layer: ProtocolRule, Run: func(c *C) {
		x, y := newLoneRow(c, "a"), newLoneRow(c, "b")

		// The failed step of a hold that exists already would be forgotten at the next call.
		first := c.CallSerializable(x.read())
		failed := Call(stock(c).URL+"/serializable", c.CallSerializable(y.read(), x.add(1)), Fail(404))
		c.Script(Serializable(first, Try(failed), c.CallSerializable(y.add(1))).With("hold", true)).FailsWith("rollback-only", "not-serializable", "max holds", "loops back", "own calls have written")
		x.is(100)
		y.is(100)
	}},
	{Name: "L17/a run cannot go on if a gateway turns a success into a failure", Layer: ProtocolRule, Run: func(c *C) {
		gateway := c.Listen(func(request *Message) *Message {
			response := forwardSerializable(c, request)
			response.Status = http.StatusNotFound
			return response
		})
		for _, hold := range []bool{false, true} {
			x := newLoneRow(c, "a")
			c.Script(Serializable(Try(Call(gateway, x.read(), x.add(1)))).With("hold", hold)).FailsWith("rollback-only", "not-serializable")
		}
	}},
	{Name: "L17/a redirect needs a confirmation, and must not end in a failure", Layer: AdapterRule, Run: func(c *C) {
		front := c.Listen(func(request *Message) *Message {
			if request.Path == "/orders" {
				return &Message{Status: http.StatusTemporaryRedirect, Header: http.Header{"Location": {"/v2/orders"}}}
			}
			return Reply(200, "none;serializable")
		})
		c.Script(Serializable(Call(front+"/orders"))).FailsWith("rollback-only", "not-serializable", "final URL")
		c.Script(Serializable(Call(front + "/v2/orders"))).OK()

		x := newLoneRow(c, "a")
		service := c.Listen(func(request *Message) *Message {
			if request.Path == "/items/7" {
				return Reply(404, "none;serializable")
			}
			response := forwardSerializable(c, request)
			response.Status = http.StatusSeeOther
			response.Header["Location"] = []string{"/items/7"}
			return response
		})
		c.Script(Serializable(Try(Call(service+"/items", x.read())))).Fails("rollback-only")
	}},
	{Name: "L17/a second call needs a hold, even to read", Layer: DatabaseRule, Run: func(c *C) {
		read := c.CallSerializable(newLoneRow(c, "a").read())
		c.Script(Serializable(read, read)).Fails("second-call", "hold option")
		c.Script(Serializable(read, read).With("hold", true)).OK("100", "100")
	}},
	{Name: "L17/payloads and independent work are refused", Layer: ProtocolRule, Run: func(c *C) {
		payload := Payload(kv, `{"ops": [{"op": "add", "key": "`+Unique("key")+`", "delta": 1}]}`)
		c.Script(Serializable(Try(payload))).FailsWith("rollback-only", "not-serializable", "payload", "weaker level").Ran(1)

		x := c.Row("a")
		for _, work := range []Step{Try(independent, x.Add(1)), Try(c.CallSerializable(Try(independent), x.Add(1))), Try(Call(c.App.URL+"/independent", x.Add(1)))} {
			c.Script(Serializable(work)).FailsWith("rollback-only", "not-serializable", "independent", "one service").Ran(1)
		}
	}},
	{Name: "L17/a nested transaction function cannot make a run serializable", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		x := newLoneRow(c, "a")
		c.Request(Try(Serializable(x.add(1)))).FailsWith("rollback-only", "wrong-context", "serializable", "outermost").Ran(1)

		// Its two remedies.
		nested := Serializable(x.add(1))
		if c.InService {
			nested = c.CallSerializable(nested)
		}
		c.Script(Serializable(nested)).OK()
		c.Request(serializable("a", x.add(1))).OK()
		x.is(102)
	}},
	{Name: "L17/a read replica is refused, also if it answers 404", On: []Engine{Postgres}, Once: true, Thorough: true, Run: func(c *C) {
		refusesReplica(c, func() int {
			standby, err := c.B.Server.Process.(*dbserver.Postgres).Standby(c.Context())
			c.Must(err)
			c.Cleanup(func() { c.Must(standby.Close()) })
			return standby.Port()
		})
	}},
}

// reserveTwice races two reservations of 60 from a stock of 100, and returns the reserved total. The handler locks the
// stock and adds up its reservations, in a local transaction at the given level. An ordinary request gets the lock first.
func reserveTwice(c *C, level string, caller func(handler Step) Step) string {
	item := newLoneRow(c, "a")
	reservations := Unique("reservations")
	c.A.Define(c, "CREATE TABLE "+reservations+" (n int)")
	lock := item.query() + " FOR UPDATE"
	total := "SELECT 60 * count(*) FROM " + reservations

	reserveIfFree := c.Ask(func(_ int, soFar Report) []Step {
		if soFar.Last() != "0" {
			return nil
		}
		return []Step{Exec("a", "INSERT INTO "+reservations+" VALUES (60)")}
	})
	handler := func(beforeCommit ...Step) Step {
		steps := []Step{Query("a", lock), Query("a", total), reserveIfFree}
		return Begin("a", append(steps, beforeCommit...)...).With("isolation", level)
	}

	started := make(chan func(), 1)
	c.Script(handler(c.Then(func() {
		started <- c.Go(func() { c.Script(caller(handler())).OK() })
		c.Eventually("the second request waits", func() bool { return c.A.IsWaiting(c, lock) })
	}))).OK()

	(<-started)()
	return c.A.Column(c, total)[0]
}

// refusesReplica takes a function that starts a read replica of the database "b", and returns its port.
func refusesReplica(c *C, start func() (port int)) {
	x := newLoneRow(c, "b")
	pools := c.Pools
	pools.B.Port = start()
	replica := c.StartApp(pools, "SERVICE_NAME=catalog")

	c.Transaction(replica.Call(x.read())).OK("100")
	for _, hold := range []bool{false, true} {
		c.Script(Serializable(Call(replica.URL+"/serializable", x.read())).With("hold", hold)).Fails(Any, "replica", "primary")
		c.Script(Serializable(Try(Call(replica.URL+"/serializable", x.read(), Fail(404)))).With("hold", hold)).Fails("rollback-only")
	}
}

// refusesInnoDBReplica is no case of the suite, because it stops the server while it copies its files.
func refusesInnoDBReplica(c *C) {
	refusesReplica(c, func() int {
		primary := c.B.Server.Process.(*dbserver.MariaDB)
		c.Must(primary.Pause())
		replica, err := primary.Clone(c.Context(), "--read-only")
		c.Must(errors.Join(err, primary.Resume()))

		c.Cleanup(func() { c.Must(replica.Close()) })

		// A user's first login to MySQL needs TLS or RSA, which not every test application has. On the primary, the agent does it.
		pool := c.Pools.B
		first, err := sql.Open("mysql", replica.DSN(pool.User, pool.Password, pool.Database))
		c.Must(err)
		c.Must(errors.Join(first.PingContext(c.Context()), first.Close()))
		return replica.Port()
	})
}

package sdk

import (
	"encoding/json"
	"math"
	"net/http"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

var independent = Op("independent")

var secondCallCases = []Case{
	{Name: "L3/a second call to a database fails at once, on any row", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("b")
		for _, second := range []Step{c.Row("b").Add(1), x.Add(1), x.Read()} {
			c.Transaction(c.Call(x.Add(1)), Try(c.Call(second))).Fails("second-call", c.B.Participants[0], "hold option").Yields("second-call").Ran(1)
			x.Unlocked()
		}
	}},
	{Name: "L3/a service reports a second call even if its handler hides it", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("b")
		run := c.NewRun()
		run.Call(x.Add(1)).OK()
		run.Call(Try(x.Add(1))).Answers(409, "failed second-call "+c.B.Participants[0]).Says("hold option")
		run.Release()
	}},
	{Name: "L3/the caller's statement after a call to its database is a second call", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(c.Call(x.Add(1)), x.Add(1)).Fails("second-call")
	}},
	{Name: "L3/a call back into a running branch's database fails", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		c.Request(x.Add(1), c.Call(y.Add(1), c.Call(x.Add(1)))).Fails("second-call", c.A.Participants[0])
	}},
	{Name: "L3/concurrent calls to one database fail", Layer: DatabaseRule, Run: func(c *C) {
		call := c.Call(c.Row("b").Add(1))
		c.Transaction(Parallel(call, call, call)).Fails("second-call")
	}},
	{Name: "L3/two participants in one database do not wait for each other", Layer: DatabaseRule, Run: func(c *C) {
		c.UseStrict()
		x := c.Row("a")
		c.Transaction(x.Add(1), Exec("strict", x.Update(1))).Fails("second-call")
	}},
	{Name: "L3/independent calls are branches of their own", Layer: DatabaseRule, Run: func(c *C) {
		x, y, z := c.Row("b"), c.Row("b"), c.Row("b")
		c.Transaction(c.Call(independent, x.Add(1)), c.Call(independent, y.Add(2)), c.Call(independent, z.Add(3))).OK()
		x.Is(101)
		y.Is(102)
		z.Is(103)
	}},
	{Name: "L3/an independent call that an ordinary one has overlooked fails at its prepare", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		x := c.Row("b")
		y := c.Row("b")
		run := c.NewRun()
		readerRuns := c.Event("the reader has its branch")
		writerRuns := c.Event("the writer has its branch")
		awaitReader := c.Go(func() { run.Call(independent, x.Read(), c.Then(readerRuns.Set), c.Then(writerRuns.Wait)).OK() })
		readerRuns.Wait()

		// The reader takes the lock of the run's independent branches with it when it ends.
		ordinaryCall := c.Then(func() {
			writerRuns.Set()
			awaitReader()
			run.Call(x.Add(1)).OK()
		})
		run.Call(independent, y.Add(1), ordinaryCall).Answers(409, "failed second-call "+c.B.Participants[0])

		want := 1              // the ordinary branch
		if c.Engine == MySQL { // only the agent rolls back the other
			want++
		}
		c.Check(run.Prepared() == want, "%d branches are left prepared, want %d", run.Prepared(), want)
		run.Release()
	}},
	{Name: "L3/a request cannot become independent after its first statement", Once: true, Run: func(c *C) {
		c.Serve(c.Row("a").Add(1), Op("independent")).Fails(Any, "already used")
	}},
	{Name: "L3/an independent route needs no code in its handler", Run: func(c *C) {
		x, y, z := c.Row("b"), c.Row("b"), c.Row("b")
		route := c.App.URL + "/independent"
		c.Transaction(independent, x.Add(1), Call(route, y.Add(2)), Call(route, z.Add(3))).OK()
		x.Is(101)
		y.Is(102)
		z.Is(103)

		c.Transaction(Call(route, y.Add(1)), Call(route, z.Add(1)), Fail(500)).Fails("other", "failed on purpose")
		c.Transaction(Call(route, y.Add(1)), c.Call(z.Add(1))).Fails("second-call") // the other route has not declared it
	}},
	{Name: "L3/a call may be repeated after it has failed", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("b")
		c.Transaction(Try(c.Call(x.Add(1), Fail(503))), c.Call(x.Add(1))).OK("other")
		x.Is(101)
	}},
	{Name: "L3/a call that a proxy repeats is applied once", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		var calls atomic.Int64
		proxy := c.Listen(func(request *Message) *Message {
			if calls.Add(1) == 1 {
				c.Forward(request)
			}
			return c.Forward(request)
		})
		r := c.Transaction(x.Add(1), Call(proxy, y.Add(1))).OK()
		c.Check(r.Runs > 1, "%v", r.Message)
		x.Is(101)
		y.Is(101)
	}},
	{Name: "L3/a caller runs again at most 3 times for repeated calls", Once: true, Run: func(c *C) {
		c.Transaction(c.Replies(409, "failed second-call shop")).Fails("second-call", "shop").Ran(4)
	}},
}

var aloneCases = []Case{
	{Name: "L4/a call that lost its header is an error that names URL and status", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		proxy := c.Listen(func(request *Message) *Message {
			request.Header.Del(TransactionHeader)
			return c.Forward(request)
		})
		r := c.Request(x.Add(1), Call(proxy+"/orders", y.Add(1))).Fails("missing-receipt")
		if y.Is(101); !c.InService {
			r.Fails(Any, strings.TrimPrefix(proxy, "http://")+"/orders", "200")
		}
	}},
	{Name: "L4/a call whose response breaks off in the body does not commit", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("b")
		gateway := c.Listen(func(request *Message) *Message {
			response := c.Forward(request)
			response.BreaksOff = true
			return response
		})

		// The application sees an error, and repeats the call. Its library may have counted the first try.
		r := c.Holding(c.Call(x.Read()), Try(Call(gateway, x.Add(10))), c.Call(x.Add(1)))
		if r.Error.Kind != "" {
			r.Fails("rollback-only")
		} else {
			x.Is(101)
		}
		x.Unlocked()

		if r := c.Transaction(Try(Call(gateway, x.Add(10)))); r.Error.Kind != "" {
			r.Fails("rollback-only")
		}
	}},
	{Name: "L4/a request cannot succeed while its call is in progress", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		arrived := c.Event("the call has arrived")
		ended := c.Event("the request has ended")
		done := c.Event("the call has ended")
		slow := c.Listen(func(request *Message) *Message {
			defer done.Set()
			arrived.Set()
			ended.Wait()
			return c.Forward(request) // it arrives after its run has ended
		})
		c.Request(x.Add(1), Op("background", Call(slow, y.Add(1))), c.Then(arrived.Wait)).Fails("rollback-only")
		ended.Set()
		done.Wait()
	}},
	{Name: "L4/a successful request that should write but does no work is logged once for each route", Layer: ProtocolRule, Run: func(c *C) {
		warnings := func(request string) int {
			return len(regexp.MustCompile(strings.Replace(request, " ", " '?", 1)+"'? succeeded").FindAllString(c.App.Tail(math.MaxInt32), -1))
		}

		// A GET, a read, a call, a failure or a redirect raises no suspicion. No other case uses this route.
		run := c.NewRun()
		send(c, "GET", "/idle", run.HeaderFor("GET")).Answers(200, "none")
		run.Post("/idle", c.Row("a").Read()).Answers(200, "none")
		run.Post("/idle", c.Replies(200, "none")).Answers(200, "none")
		run.Post("/idle", Fail(404)).Answers(404, "none")
		run.Post("/idle", Fail(307)).Answers(307, "none")
		c.Post("/idle", nil).OK()

		// Nor does a timeout, whether it has rolled back the handler's write or prevented it.
		late := Try(Sleep(*Short + time.Second))
		handlers := [][]Step{{c.Row("a").Add(1), late}, {late, Try(c.Row("a").Add(1))}}
		Concurrently(len(handlers), func(i int) {
			r := c.NewRun().With(*Short, *Short).Post("/idle", handlers[i]...)
			c.Check(r.Status >= 400, "the request has not timed out: %v", r.Message)
		})

		for range 2 {
			send(c, "PUT", "/idle", run.HeaderFor("PUT")).Answers(200, "none")
			send(c, "PUT", "/default", run.HeaderFor("PUT")).Answers(200, "none")
		}
		send(c, "GET", "/required", run.HeaderFor("GET")).Answers(200, "none")
		eventually.True(c, "the last warning is logged", func() bool { return warnings("GET /required") > 0 })

		for request, want := range map[string]int{"GET /idle": 0, "POST /idle": 0, "PUT /idle": 1, "PUT /default": 1} {
			c.Check(warnings(request) == want, "%s: got %d warnings, want %d", request, warnings(request), want)
		}
	}},
	{Name: "L4/a strict pool refuses work outside a run", Layer: AdapterRule, Run: func(c *C) {
		c.UseStrict()
		x := c.Row("strict")
		c.Script(Op("lost", x.Exec(1))).Fails("no-transaction")
		c.Script(Op("lost", Query("strict", x.Select()))).Fails("no-transaction")
	}},
	{Name: "L4/a strict pool serves ordinary requests and their transactions", Layer: AdapterRule, Run: func(c *C) {
		c.UseStrict()
		x := c.Row("strict")
		c.Script(x.Exec(1), Try(Transaction(x.Exec(2), Fail(500))), Transaction(x.Exec(4)), Query("strict", x.Select())).OK("105")
		x.Is(105)
	}},
	{Name: "L4/a transaction function in outside work begins a new transaction", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		x, y := c.Rows()
		c.Request(x.Add(1), Outside(Transaction(y.Add(1)), Try(Transaction(y.Add(2), Fail(500)))), Fail(500)).Fails("other", "failed on purpose")
		y.Is(101)
	}},
	{Name: "L4/an ordinary request inherits no run from its HTTP connection", Layer: AdapterRule, Run: func(c *C) {
		client := &http.Client{Transport: &http.Transport{MaxConnsPerHost: 1}}
		defer client.CloseIdleConnections()
		post := func(header http.Header, step Step) {
			// A large body makes an event loop resume reading from within the request's context.
			body := append(ScriptBody([]Step{step}), strings.Repeat(" ", 90_000)...)
			response, err := Send(c.Context(), client, c.App.URL, &Message{Method: "POST", Path: "/run", Header: header, Body: body})
			c.Must(err)
			c.Check(response.Status == 200, "%v", response)
		}

		x := c.Row("a")
		post(c.UnregisteredRun().Header(), x.Read())
		post(nil, x.Add(1))
		x.Is(101)
	}},
	{Name: "L4/a strict pool refuses work that has lost its context", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		c.UseStrict()
		c.Request(Op("lost", Try(c.Row("strict").Exec(1))), Fail(500)).Fails(Any).Yields("no-transaction")
	}},
	{Name: "L4/outside work commits by itself and sends no header", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x, audit := c.Row("a"), c.Row("a")
		spy, sent := c.Spy()
		c.Request(x.Add(1), c.InRun(1, Outside(audit.Add(1), Begin("a", audit.Add(2)), x.Read(), spy, c.Replies(200))), x.Read(), Fail(500)).
			Fails("other", "failed on purpose").Yields("100", "101")
		audit.Is(103)
		c.Check(sent(1)[0] == Sent{}, "an outside call has a header")
	}},
	{Name: "L4/outside work may use a strict pool", Layer: AdapterRule, Run: func(c *C) {
		c.UseStrict()
		x := c.Row("strict")
		c.Script(Outside(x.Exec(1)), Transaction(Outside(x.Exec(2)), Fail(500))).Fails("other", "failed on purpose")
		x.Is(103)
	}},
}

// withoutBody sends a request to a route that accepts all methods.
func withoutBody(c *C, method string, header http.Header) Result {
	c.Helper()
	return send(c, method, "/default", header)
}

// send sends a request without a body.
func send(c *C, method, path string, header http.Header) Result {
	c.Helper()
	response, err := Send(c.Context(), PlainClient, c.App.URL, &Message{Method: method, Path: path, Header: header})
	c.Must(err)

	r := Response{Message: response}
	_ = json.Unmarshal(response.Body, &r.Report) // the library may have replaced the response
	return Result{Response: r, C: c}
}

var routeCases = []Case{
	{Name: "L11/a route that requires a transaction answers 400 without one, and logs it", Layer: AdapterRule, Run: func(c *C) {
		for range 3 {
			r := c.Post("/required", nil, c.Never("the handler runs"))
			c.Check(r.Status == 400, "%v", r.Message)
		}

		// An RPC framework has a path of its own.
		line := regexp.MustCompile(`(?i)POST \S*required\S* was rejected, because it requires a transaction.* not wrapped`)
		lines := func() int { return len(line.FindAllString(c.App.Tail(math.MaxInt32), -1)) }
		c.Eventually("the rejection is logged", func() bool { return lines() > 0 })
		c.Check(lines() == 1, "the rejection is logged %d times", lines())
	}},
	{Name: "L11/a route that requires a transaction works in one", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewRun()
		run.Post("/required", x.Read()).OK("100").Answers(200, "none")
		run.Post("/required", Fail(404)).Answers(404, "none")
		run.Post("/required", x.Add(1)).OK()
		run.Commit(1)
		x.Is(101)
	}},
	{Name: "L11/a route that is not named refuses transactions, and decides its own alone", Layer: AdapterRule, Run: func(c *C) {
		// If the booking joined, its caller could submit one of the two receipts.
		x, y := c.Rows()
		booking := Transaction(x.Add(-10), c.Call(y.Add(10)))
		c.NewRun().Post("/refused", c.Never("the handler runs"), booking).Answers(403, "refused").Says("/refused", "routes", "accept")

		c.Post("/refused", nil, booking).OK()
		x.Is(90)
		y.Is(110)
	}},
	{Name: "L11/a path with a dot segment cannot join a transaction", Layer: AdapterRule, Run: func(c *C) {
		for _, path := range []string{"/run/../refused", "/refused/../run", "/./run", "/./ignored"} {
			r := c.NewRun().Post(path, c.Never("the handler runs"))
			if rejectedByFramework := r.Status == http.StatusBadRequest; !rejectedByFramework {
				r.Answers(403, "refused").Says("routers disagree")
			}
		}
	}},
	{Name: "L11/a route or a transaction sets the isolation level", BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		steps := append(isSerializable(c, "a", x), serializable("a", x.Add(1)))
		if c.InService {
			c.Transaction(Call(c.App.URL+"/serializable", steps...)).OK()
		} else {
			c.Script(Transaction(steps...).With("isolation", "serializable")).OK()
		}
		x.Is(101)
	}},
	{Name: "L12/an adapter can ask whether a transaction is active", Layer: ProtocolRule, Run: func(c *C) {
		active := Op("active")
		c.Script(active, Transaction(active, c.Call(active), Outside(active)), active).OK("false", "true", "true", "false", "false")
	}},
}

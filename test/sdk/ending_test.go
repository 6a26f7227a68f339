package sdk

import (
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

var afterCommitCases = []Case{
	{Name: "L7/the next read sees the commit", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		for i := range int64(5) {
			c.Script(Transaction(x.Add(1), c.Call(y.Add(1))), y.Read(), x.Read()).OK(text(101+i), text(101+i))
		}
		x.Is(105)
		y.Is(105)
	}},
	{Name: "L7/a caller also waits for the agents if only the Release says COMMIT", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		p := proxy(c, on{submit: first(c, func(request *Message) *Message { c.ToNode(request); return nodeError(500, "", "FAIL") })})
		r := p.transaction(x.Add(1), c.Call(y.Add(1))).OK()
		c.Check(len(p.sent(submit)) > 1 && len(r.Pending) == 0, "after %d Submits: %v", len(p.sent(submit)), r.Message)
		x.Is(101)
		y.Is(101)
	}},
	{Name: "L7/a commit that is not complete succeeds and names what is pending", Once: true, Run: func(c *C) {
		x := c.Row("b")
		p := proxy(c, on{submit: func(_ int, request *Message) *Message { return c.ToNode(request).With("pending", []string{"slow"}) }})
		r := p.transaction(c.Call(x.Add(1))).OK()
		c.Check(slices.Equal(r.Pending, []string{"slow"}), "%v", r.Message)
		x.Is(101)
	}},
	{Name: "L7/callbacks run once and in order after the commit", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		done := c.Event("the last callback has run")
		var order atomic.Int64
		callback := func(nth int64, then func()) Step {
			return AfterCommit(c.Then(func() {
				c.Check(order.Add(1) == nth, "callback %d is out of order or repeated", nth)
				x.Is(101)
				then()
			}))
		}
		c.Request(callback(1, func() {}), x.Add(1), callback(2, func() {}), callback(3, done.Set)).OK()
		c.Check(c.InService || done.IsSet(), "the caller has returned before its callbacks")
		done.Wait()
		Linger()
	}},
	{Name: "L7/callbacks of a run that does not commit are dropped", Layer: ProtocolRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		never := AfterCommit(c.Never("a callback runs"))
		c.Request(x.Add(1), never, Fail(500)).Fails(Any)
		steps := []Step{x.Add(1), never}
		if c.InService {
			steps = []Step{c.Call(steps...)}
		}
		c.Transaction(c.InRun(1, append(steps, c.Replies(409, "failed conflict"))...)).OK()
		x.Unlocked()
		Linger()
	}},
	{Name: "L7/a callback outside a run runs at once", Layer: ProtocolRule, Run: func(c *C) {
		ran := c.Event("the callback has run")
		c.Script(AfterCommit(c.Then(ran.Set)), c.Then(func() { c.Check(ran.IsSet(), "the callback has not run") })).OK()
	}},
	{Name: "L7/a callback's statements commit by themselves", Layer: AdapterRule, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		done := c.Event("the callback has run")
		c.Request(x.Add(1), AfterCommit(Try(x.Add(2)), c.Then(done.Set))).OK()
		done.Wait()
		x.Is(103)
	}},
	{Name: "L7/a service's callback waits for the decision, even if it only read", Layer: DatabaseRule, Run: func(c *C) {
		WaitsForDecision(c, c.Row("a").Read(), func(callback Step) Step { return AfterCommit(callback) })
	}},
	{Name: "L7/the framework's own hook waits for the decision", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		WaitsForDecision(c, x.Read(), func(callback Step) Step { return Begin("a", x.Add(1), AfterCommit(callback).With("framework", true)) })
		x.Is(101)
	}},
	{Name: "L7/a service without a database cannot have a callback", Layer: ProtocolRule, Run: func(c *C) {
		c.Serve(Try(AfterCommit(c.Never("the callback runs")))).Answers(500, "failed rollback-only")

		// The remedies are to use a database, to move the callback to the caller, or to run it at once.
		inService := c.Event("the service's callback has run")
		inCaller := c.Event("the caller's callback has run")
		c.Transaction(c.Call(c.Row("a").Read(), AfterCommit(c.Then(inService.Set)))).OK()
		inService.Wait()
		c.Transaction(c.Call(), AfterCommit(c.Then(inCaller.Set))).OK()
		inCaller.Wait()

		x := c.Row("a")
		c.Transaction(c.Call(Outside(x.Add(1))), Fail(500)).Fails("other", "failed on purpose")
		x.Is(101)
	}},
	{Name: "L7/a graceful stop waits for a callback whose outcome is open", Once: true, Run: func(c *C) {
		x := c.Row("a")
		service := c.StartApp(c.Pools)
		ran := c.Event("the callback has run")
		run := c.NewRun()
		run.App = service
		run.Call(x.Add(1), AfterCommit(c.Then(ran.Set))).OK()

		stopped := c.Go(func() { _ = service.Stop(Timeout) }) // the exit status differs between languages
		Linger()
		run.Commit(1)
		stopped()

		c.Check(ran.IsSet(), "the service has stopped without running its callback")
		x.Is(101)
	}},

	{Name: "L8/no run starts while a Submit is unanswered", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		repeated, back := c.Event("the Submit is being repeated"), c.Event("the cluster is back")
		p := proxy(c, on{submit: func(n int, request *Message) *Message {
			if back.IsSet() {
				return c.ToNode(request)
			}
			if n > 1 {
				repeated.Set()
			}
			return nil
		}})
		first := c.Go(func() { p.transaction(x.Add(1)).OK() })
		repeated.Wait()

		arrived := c.Event("the application is about to begin the second transaction")
		tooEarly := c.Then(func() { c.Check(back.IsSet(), "a run has started") })
		second := c.Go(func() { c.Script(c.Then(arrived.Set), p.with(Transaction(tooEarly, y.Add(1)))).OK() })
		arrived.Wait()

		// Further tries show that the application had the time to start a run, however busy the machine is.
		tries := len(p.sent(submit))
		c.Eventually("the Submit is repeated five more times", func() bool { return len(p.sent(submit)) >= tries+5 })
		back.Set()
		first()
		second()
		x.Is(101)
		y.Is(101)
	}},
	{Name: "L8/a Submit that waits for a vote stops no other run", Once: true, Run: func(c *C) {
		x := c.Row("a")
		k := counter(Unique("key"))
		repeated := c.Event("the Submit is being repeated")
		voted := c.Event("the vote has arrived")
		p := proxy(c, on{submit: func(n int, request *Message) *Message {
			if voted.IsSet() || request.Field("run") != "" {
				return c.ToNode(request)
			}
			if n > 1 {
				repeated.Set()
			}
			return nodeError(504, "OUTCOME_UNKNOWN", "RESEND")
		}})
		slow := c.Go(func() { c.Script(p.with(Op("submit", k.add()))).OK() })
		repeated.Wait()
		p.transaction(x.Add(1)).OK()
		voted.Set()
		slow()
		x.Is(101)
	}},
	{Name: "L8/no run starts after an unknown outcome until there is a leader", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		lost, back := c.Event("the leader is lost"), c.Event("there is a leader")
		p := proxy(c, on{
			submit: func(_ int, request *Message) *Message {
				if response := c.ToNode(request); back.IsSet() {
					return response
				}
				lost.Set()
				return nil
			},
			release: dropped,
			status: func(_ int, request *Message) *Message {
				if lost.IsSet() && !back.IsSet() {
					return leaderless(c.ToNode(request))
				}
				return c.ToNode(request)
			},
		})
		c.Script(p.with(Transaction(x.Add(1)).With("deadline", *Short))).Fails("unknown-outcome")
		x.Becomes(101)
		tooEarly := c.Then(func() { c.Check(back.IsSet(), "a run has started") })
		second := c.Go(func() { c.Script(p.with(outwaiting(tooEarly, y.Add(1)))).OK() })
		Linger()
		back.Set()
		second()
		y.Is(101)
	}},
}

var timeoutCases = []Case{
	{Name: "L9/a run has 10 s, at most 60 s, and not more than the deadline", Once: true, Run: func(c *C) {
		spy, sent := c.Spy()
		c.Script(Op("transaction", spy), Transaction(spy).With("deadline", 20*time.Second), Transaction(spy).With("timeout", time.Minute).With("deadline", 2*time.Minute)).OK()
		for i, want := range []time.Duration{10 * time.Second, 20 * time.Second, time.Minute} {
			c.Check(between(sent(3)[i].Timeout, want/2+time.Second, want), "want %v, got %v", want, sent(3)[i])
		}
		c.Script(Transaction(spy).With("timeout", 2*time.Minute).With("deadline", 3*time.Minute)) // an error, or a header that the spy accepts
	}},
	{Name: "L9/a service limits the timeout, and passes on what is left", Layer: ProtocolRule, Run: func(c *C) {
		spy, sent := c.Spy()
		c.NewRun().With(time.Minute, time.Second).Call(Sleep(100*time.Millisecond), spy).OK()
		c.Check(between(sent(1)[0].Timeout, Timeout/2, Timeout-50*time.Millisecond), "%v", sent(1))
	}},
	{Name: "L9/a run that exceeds its timeout is not repeated", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		const timeout = 300 * time.Millisecond
		c.Script(Transaction(c.Call(y.Add(1)), x.Add(1), Try(Sleep(2*timeout))).With("timeout", timeout)).Fails(Any, "timeout").Ran(1)
	}},
	{Name: "L9/a timeout names the service that hung", Once: true, Run: func(c *C) {
		const blame = "most of that time was spent in a call to "
		ended := c.Event("the caller has ended")
		hung := c.Listen(func(*Message) *Message { ended.Wait(); return nil })
		c.Script(Transaction(c.Replies(200, "none;service=quick"), Call(hung)).With("timeout", *Short)).
			Fails(Any, blame+strings.TrimPrefix(hung, "http://"))
		ended.Set()

		r := c.Script(Transaction(c.Replies(200, "none"), Sleep(*Short), c.Row("a").Add(1)).With("timeout", *Short)).FailsWith(Any, "transaction-timeout")
		c.Check(!strings.Contains(r.Error.Message, blame), "a quick call is blamed: %v", r.Message)
	}},
	{Name: "L9/a handler that hangs loses its locks at the timeout, and does not prepare", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewRun().With(*Short, *Short)
		r := run.Call(x.Add(1), Try(c.Then(func() { x.UnlockedWithin(*Short + time.Second + *Free) }))) // InnoDB rounds up to seconds
		c.Check(r.Status >= 400 && run.Prepared() == 0, "%v", r.Message)
	}},
	{Name: "L9/a branch that nobody submits is rolled back at the timeout", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		c.NewRun().With(*Short, *Short).Call(x.Add(1)).OK()
		x.UnlockedWithin(*Short + *Free)
	}},
	{Name: "L9/a frozen caller loses its locks at the timeout, and commits nothing", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		app := c.StartApp(c.Pools)
		_, err := app.Post(c.Context(), "/run", nil, Transaction(x.Add(1), c.Call(y.Add(1)), Fail(500))) // loads its code
		c.Must(err)
		freeze := c.Then(func() {
			c.Must(app.Pause())
			defer app.Resume()
			x.UnlockedWithin(*Short + *Free)
			y.UnlockedWithin(*Short + *Free)
		})
		y.Unlocked()
		r, err := app.Post(c.Context(), "/run", nil, Transaction(x.Add(1), c.Call(y.Add(1)), Try(freeze)).With("timeout", *Short))
		c.Must(err)
		Result{Response: r, C: c}.Fails(Any).Ran(1)
	}},
	{Name: "L9/cancellation of a caller frees the locks of a call in progress", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		worked, ended := c.Event("the handler has worked"), c.Event("the caller has ended")
		call := c.Call(y.Add(1), Try(c.Then(func() { worked.Set(); ended.Wait() })))
		c.Script(Transaction(x.Add(1), Parallel(call, Try(c.Then(worked.Wait), Op("cancel")))))
		ended.Set()
	}},
	{Name: "L9/cancellation of a caller releases what its calls have prepared", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		r, err := c.App.Post(c.Context(), "/run", nil, Transaction(x.Add(1), c.Call(y.Add(1)), Op("cancel"), Try(Sleep(time.Millisecond))))
		c.Check(err != nil || r.Status != http.StatusOK, "%v", r.Message)
	}},
}

func chosen(id string, steps ...Step) Step { return Transaction(steps...).With("id", id) }

func undecided(id string) map[string]string {
	return map[string]string{"id": id, "outcome": "UNDECIDED", "state": "PREPARING"}
}

var chosenIDCases = []Case{
	{Name: "L10/advice: only the outermost function chooses an id, unless a nested one may commit alone", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(chosen(Unique(IDPrefix), x.Add(1))).Fails(Any, "commit independently")
		c.Script(chosen(Unique(IDPrefix), Transaction(x.Add(2)))).OK()
		c.Transaction(Outside(chosen(Unique(IDPrefix), x.Add(4))), Fail(500)).Fails("other", "failed on purpose")
		x.Is(106)
	}},
	{Name: "L10/a chosen id commits once", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		id := Unique(IDPrefix)
		p := proxy(c, nil)
		r := c.Script(p.with(chosen(id, x.Add(1)))).OK()
		c.Check(r.ID == id && p.sent(submit)[0].Field("chosen_id") == "true", "the Submit is %s", p.sent(submit)[0].Body)
		r = c.Script(chosen(id, x.Add(1))).Fails("already-committed").Ran(0)
		c.Check(r.Error.ID == id, "%v", r.Message)
		x.Is(101)
	}},
	{Name: "L10/a failed run or a conflict does not use up the id", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("b")
		id := Unique(IDPrefix)
		c.Script(chosen(id, c.Call(x.Add(1)), Fail(500))).Fails("other")
		c.Script(chosen(id, c.Call(x.Add(1)), c.InRun(1, c.Replies(409, "failed conflict")))).OK()
		x.Is(101)
	}},
	{Name: "L10/an aborted id reports its abort", Once: true, Run: func(c *C) {
		id := Unique(IDPrefix)
		c.ToNode(&Message{Method: "POST", Path: "/v1/transactions/" + id + ":abort", Body: []byte(`{"message": "changed my mind"}`)})
		c.Script(chosen(id)).Fails("aborted", "changed my mind").Ran(0)
	}},
	{Name: "L10/of two callers with one id, one commits", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		id := Unique(IDPrefix)
		overtake := c.InRun(1, c.Then(func() { c.Script(chosen(id, y.Add(1))).OK() }))
		c.Script(chosen(id, x.Add(1), overtake, AfterCommit(c.Never("the loser's callback runs")))).Fails("already-committed")
		y.Is(101)
	}},
	{Name: "L10/of two callers with one id and only payloads, one commits", Once: true, Run: func(c *C) {
		k := counter(Unique("key"))
		id := Unique(IDPrefix)
		overtake := c.Then(func() { c.Script(chosen(id, k.add())).OK() })
		c.Script(chosen(id, k.add(), overtake, AfterCommit(c.Never("the loser's callback runs")))).Fails("already-committed")
		k.is(c, "1")
	}},
	{Name: "L10/the id is looked up before each run", Once: true, Run: func(c *C) {
		x := c.Row("a")
		id := Unique(IDPrefix)
		overtake := c.Then(func() { c.Script(chosen(id, x.Add(1))).OK() })
		c.Script(chosen(id, overtake, c.Replies(409, "failed conflict"))).Fails("already-committed").Ran(1)
		x.Is(101)
	}},
	{Name: "L10/the caller waits while the id is undecided", Once: true, Run: func(c *C) {
		x := c.Row("a")
		id := Unique(IDPrefix)
		c.Script(chosen(id, x.Add(1))).OK()
		x.Is(101)
		p := proxy(c, on{
			get:   func(int, *Message) *Message { return &Message{Status: 200, Body: JSON(undecided(id))} },
			check: first(c, func(*Message) *Message { return Reply(200).With("transaction", undecided(id)) }),
		})
		c.Script(p.with(Op("get").With("id", id))).OK("UNDECIDED")
		c.Script(p.with(chosen(id, x.Add(1)))).Fails("already-committed").Ran(0)
	}},
	{Name: "L10/an id that is undecided until the deadline has an unknown outcome", Once: true, Run: func(c *C) {
		id := Unique(IDPrefix)
		p := proxy(c, on{check: func(int, *Message) *Message { return Reply(200).With("transaction", undecided(id)) }})
		p.transaction().OK() // creating the client must not use up the deadline
		c.Script(p.with(chosen(id).With("deadline", *Short))).Fails("unknown-outcome").Ran(0)
	}},
	{Name: "L10/a failed Check is an unknown outcome only if the id may commit", Once: true, Run: func(c *C) {
		id := Unique(IDPrefix)
		denied := rejection(403, "PERMISSION_DENIED", "FAIL")
		after := func(answers ...*Message) Result {
			p := proxy(c, on{check: func(n int, _ *Message) *Message { return answers[min(n, len(answers))-1] }})
			return c.Script(p.with(chosen(id))).Ran(0)
		}

		after(denied).Fails("cluster")
		after(Reply(200).With("transaction", undecided(id)), denied).Fails("unknown-outcome")
		after(nodeError(409, "MAY_HAVE_COMMITTED", "FAIL")).Fails("unknown-outcome")
	}},
	{Name: "L10/a caller that may not retry learns that another has committed its id", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		id := Unique(IDPrefix)
		overtake := c.Then(func() { c.Script(chosen(id, y.Add(1))).OK() })
		c.Script(chosen(id, x.Add(1), overtake).With("max_retries", 0)).Fails("already-committed").Ran(1)
		y.Is(101)
	}},
	{Name: "L10/an invalid id is refused before it reaches SQL", Once: true, Run: func(c *C) {
		for _, id := range []string{IDPrefix + "a'b", IDPrefix + "a:b", IDPrefix + "a/../b", IDPrefix + strings.Repeat("a", 48), "foreign-1"} {
			c.Script(chosen(id)).Fails(Any).Ran(0)
		}
	}},
	{Name: "L10/a service that is killed after its response aborts nothing", Once: true, Run: func(c *C) {
		x := c.Row("b")
		service := c.StartApp(c.Pools)
		c.Script(chosen(Unique(IDPrefix), service.Call(x.Add(1)), c.Then(func() { c.Must(service.Kill()) }))).OK().Ran(1)
		x.Is(101)
	}},
}

package sdk

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/internal/explain"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// callerReport is what a caller tells the cluster about a transaction.
type callerReport struct {
	Name, Duration, Failure, Participant string
	ErrorName                            string `json:"error_name"`
	Retries                              int

	Calls []struct {
		Service, Duration, Receipt string
		Status                     int
	}
	OmittedCalls int `json:"omitted_calls"`
	Timing       *struct {
		Waited  string
		LastRun string `json:"last_run"`
		InCalls string `json:"in_calls"`
	}

	Rejections, Successes []struct {
		Name  string
		Count int
	}
}

// lastReport returns the report in the last Submit or Report. It fails on a further field, which could carry data of
// the application.
func (p *nodeProxy) lastReport(call string) (r callerReport) {
	p.c.Helper()
	eventually.Within(p.c, *Free, "the caller has sent "+call, func() bool { return len(p.sent(call)) > 0 })
	requests := p.sent(call)

	var body struct{ Report json.RawMessage }
	p.c.Must(json.Unmarshal(requests[len(requests)-1].Body, &body))
	decoder := json.NewDecoder(bytes.NewReader(body.Report))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&r); err != nil {
		p.c.Fatalf("the report %q: %v", body.Report, err)
	}
	return r
}

func (r callerReport) failed(c *C, failure, participant string) {
	c.Helper()
	c.Check(r.Failure == failure && r.Participant == participant, "want the failure %q at %q, got %+v", failure, participant, r)
}

func reportedTime(c *C, text string) time.Duration {
	c.Helper()
	d, err := time.ParseDuration(text)
	c.Must(err)
	return d
}

// rejects returns a crowd that has left, after its limit has rejected two transactions. The only report so far is that
// of the exhaustion.
func rejects(c *C, handlers on) *crowd {
	k := newCrowd(c, handlers)
	defer k.leave()

	k.fail(exhausted)
	Concurrently(2, func(int) { c.Script(k.named().With("timeout", 20*time.Millisecond)).Fails("overloaded") })
	return k
}

// hasReported asserts that the last Submit or Report has the counts that rejects has left.
func (k *crowd) hasReported(call string) {
	k.c.Helper()
	got, want := fmt.Sprint(k.lastReport(call).Rejections), fmt.Sprintf("[{%s 2}]", k.name)
	k.c.Check(got == want, "the %s has the rejections %s, want %s", call, got, want)
}

var reportCases = []Case{
	{Name: "L14/the Submit carries the report", Once: true, Run: func(c *C) {
		x := c.Row("a")
		p := proxy(c, nil)
		name := strings.Repeat("n", 92) + "checkout"
		begun := time.Now()
		c.Script(p.with(Transaction(x.Add(1), Sleep(50*time.Millisecond)).With("name", "shop."+name))).OK()
		x.Is(101)

		r := p.lastReport(submit)
		r.failed(c, "", "")
		took, err := time.ParseDuration(r.Duration)
		c.Check(r.Name == name && r.Retries == 0 && err == nil && between(took, 45*time.Millisecond, time.Since(begun)), "%+v", r)

		c.Script(p.with(Transaction(counter(Unique("key")).add()).With("name", "only payloads"))).OK()
		c.Check(p.lastReport(submit).Name == "only payloads", "a function that only adds payloads has the report %+v", p.lastReport(submit))

		p.transaction(x.Add(1), votesNo).Fails("aborted")
		c.Check(len(p.sent(report)) == 0, "a logged outcome was reported again: %v", p.sent(report))
	}},
	{Name: "L14/a rollback is reported once, with the id of its last run", Once: true, Run: func(c *C) {
		p := proxy(c, nil)
		spy, sent := c.Spy()
		p.transaction(spy, c.InRun(1, c.Replies(409, "failed conflict;participant=shop")), Fail(500)).Fails("other").Ran(2)

		r := p.lastReport(report)
		r.failed(c, "APPLICATION_ERROR", "")
		requests := p.sent(report)
		c.Check(r.Retries == 1 && len(requests) == 1 && requests[0].Path == "/v1/transactions/"+sent(2)[1].ID+":report", "%s: %v", requests[0].Path, requests)
		c.Check(!bytes.Contains(requests[0].Body, []byte("on purpose")), "the report has the application's message: %s", requests[0].Body)

		accepted := c.ToNode(requests[0])
		c.Check(accepted != nil && accepted.Status == 200, "the node does not accept the report: %v", accepted)
	}},
	{Name: "L14/a rollback lists the calls of its last run, without their paths", Once: true, Run: func(c *C) {
		silent := c.Listen(func(*Message) *Message { return nil })
		misnamed := c.Listen(func(*Message) *Message { return Reply(200, "none;service=<secret>") })
		conflict := c.InRun(1, c.Replies(409, "failed conflict"))

		p := proxy(c, nil)
		p.transaction(conflict, Call(misnamed+"/secret?secret"), Try(Call(silent+"/secret")), c.Call(Sleep(50*time.Millisecond), Fail(409))).Fails("other").Ran(2)
		calls := p.lastReport(report).Calls

		var got []string
		for _, call := range calls {
			got = append(got, fmt.Sprint(call.Service, " ", call.Status))
		}
		host := func(url string) string { return strings.TrimPrefix(url, "http://") }
		if want := []string{host(misnamed) + " 200", host(silent) + " 0", ServiceName + " 409"}; !slices.Equal(got, want) {
			c.Fatalf("want the calls %q, got %q", want, got)
		}
		took, err := time.ParseDuration(calls[2].Duration)
		c.Check(err == nil && between(took, 45*time.Millisecond, Timeout), "the last call took %s", calls[2].Duration)
	}},
	{Name: "L14/a rollback lists at most 16 calls, and a fast Submit none", Once: true, Run: func(c *C) {
		x := c.Row("a")
		p := proxy(c, nil)
		succeeds := c.Replies(200, "none")
		p.transaction(append(slices.Repeat([]Step{succeeds}, 17), c.Replies(402, "none"))...).Fails("other")
		r := p.lastReport(report)
		c.Check(len(r.Calls) == 16 && r.Calls[15].Status == 402 && r.OmittedCalls == 2, "%+v", r)
		c.Check(r.Timing != nil, "the rollback has no timing")

		c.Eventually("a transaction is fast", func() bool {
			p.transaction(succeeds, x.Add(1), x.Add(-1)).OK()
			r = p.lastReport(submit)
			return reportedTime(c, r.Duration) < time.Second
		})
		c.Check(r.Calls == nil && r.Timing == nil, "the Submit has grown: %+v", r)
	}},
	{Name: "L14/a slow Submit says where the time went, without another request", Once: true, Run: func(c *C) {
		const step = 350 * time.Millisecond
		x := c.Row("a")
		p := proxy(c, on{check: func(_ int, request *Message) *Message {
			time.Sleep(step) // paces: the wait before the run
			return c.ToNode(request)
		}})
		var arrived atomic.Int32
		overlap := c.Event("both calls have arrived")
		slow := Call(c.Listen(func(*Message) *Message {
			if arrived.Add(1) == 2 {
				overlap.Set()
			}
			overlap.Wait()
			time.Sleep(step) // paces: the length of the calls
			return Reply(200, "none;service=slow")
		}))
		id := Unique(IDPrefix)
		c.Script(p.with(Transaction(Parallel(slow, slow), Sleep(step), x.Add(1)).With("id", id))).OK()
		x.Is(101)

		r := p.lastReport(submit)
		c.Check(len(r.Calls) == 2 && r.Calls[0].Service == "slow" && r.Timing != nil && len(p.sent(report)) == 0, "%+v", r)
		inCalls, sum := reportedTime(c, r.Timing.InCalls), time.Duration(0)
		for _, call := range r.Calls {
			sum += reportedTime(c, call.Duration)
		}

		const least = step - 10*time.Millisecond // for rounding
		waited, lastRun := reportedTime(c, r.Timing.Waited), reportedTime(c, r.Timing.LastRun)
		c.Check(inCalls >= least && lastRun-inCalls >= least && waited+lastRun <= reportedTime(c, r.Duration)+step-least, "%+v, %+v", r, r.Timing)
		c.Check(waited >= least && inCalls <= sum-least, "overlapping calls count once: %+v, %+v", r, r.Timing)

		e, err := explain.Transaction(c.Context(), c.System.Client, id, false)
		c.Check(err == nil && len(e.Interactive.Calls) == 2 && len(e.Interactive.Time) >= 3, "the cluster explains it as %+v, %v", e, err)
	}},
	{Name: "L14/a service keeps its name while it does not answer, unless it shares its host", Once: true, Run: func(c *C) {
		for want, names := range map[string][]string{"budget": {"budget", "budget"}, "": {"budget", "tickets", "budget"}} {
			var reply atomic.Pointer[Message]
			url := c.Listen(func(*Message) *Message { return reply.Load() })
			host := strings.TrimPrefix(url, "http://")
			p := proxy(c, nil)
			for _, name := range names {
				reply.Store(Reply(200, "none;service="+name))
				p.transaction(Call(url)).OK()
			}

			// A response without a receipt may come from another service.
			for response, want := range map[*Message]string{nil: cmp.Or(want, host), {Status: 503}: cmp.Or(want, host), {Status: 200}: host} {
				reply.Store(response)
				p := proxy(c, nil)
				p.transaction(Call(url)).Fails(Any)
				calls := p.lastReport(report).Calls
				c.Check(calls[0].Service == want, "after %q and the response %v, the calls are %+v; want %s", names, response, calls, want)
			}
		}
	}},
	{Name: "L14/a missing receipt is blamed on the service that returned none", Once: true, Run: func(c *C) {
		for want, call := range map[string]Step{"MISSING": Call(c.App.URL + "/ignored"), "MISSING_DOWNSTREAM": c.Call(Call(c.App.URL + "/ignored"))} {
			p := proxy(c, nil)
			r := p.transaction(c.Call(), Try(c.Call(Fail(404))), call).Fails("missing-receipt")
			calls := p.lastReport(report).Calls
			c.Check(len(calls) == 3 && calls[0].Receipt == "" && calls[1].Receipt == "" && calls[2].Receipt == want, "want %s for the last call, got %+v", want, calls)

			c.Eventually("the cluster explains the rollback with that call", func() bool {
				e, err := explain.Transaction(c.Context(), c.System.Client, r.Error.ID, false)
				return err == nil && e.Interactive != nil && e.Interactive.Calls[2].Receipt == want
			})
		}
	}},
	{Name: "L14/rejections travel in the next report of any name, and only once", Once: true, Run: func(c *C) {
		x := c.Row("a")
		k := rejects(c, nil)
		c.Check(len(k.sent(report)) == 1, "a rejection has sent a report of its own: %v", k.sent(report))
		k.transaction(x.Read()).OK() // this sends no report, so it must leave the rejections alone
		k.transaction(Fail(500)).Fails("other")
		k.hasReported(report)

		k.transaction(x.Add(1)).OK()
		c.Check(k.lastReport(submit).Rejections == nil, "the rejections are reported again")
		x.Is(101)
	}},
	{Name: "L14/rejections stay in a resent Submit, and are not in the Report that follows it", Once: true, Run: func(c *C) {
		k := rejects(c, on{submit: func(n int, _ *Message) *Message {
			if n == 1 {
				return nil
			}
			return rejection(403, "NOT_GRANTED", "FAIL")
		}})
		k.transaction(c.Row("a").Add(1)).Fails("cluster")
		k.hasReported(submit)
		c.Check(bytes.Equal(k.sent(submit)[0].Body, k.sent(submit)[1].Body), "the Submit has changed: %v", k.sent(submit))

		r := k.lastReport(report)
		c.Check(r.Failure == "CLUSTER_ERROR" && r.Rejections == nil, "%+v", r)
	}},
	{Name: "L14/a submitted transaction without a name has a report only for counts", Once: true, Run: func(c *C) {
		k := rejects(c, nil)
		submitted := k.with(Op("submit", counter(Unique("key")).add()))
		c.Script(submitted, submitted).OK()

		var bodies [2]struct{ Report map[string]json.RawMessage }
		for i := range bodies {
			c.Must(json.Unmarshal(k.sent(submit)[i].Body, &bodies[i]))
		}
		c.Check(bodies[0].Report["name"] == nil && bytes.Contains(bodies[0].Report["rejections"], []byte(k.name)) && bodies[1].Report == nil, "the reports are %s", bodies)
	}},
	{Name: "L14/a submitted transaction reports its name", Once: true, Run: func(c *C) {
		p := proxy(c, nil)
		name := strings.Repeat("n", 91) + "book seat"
		k := counter(Unique("key"))
		c.Script(p.with(Op("submit", k.add()).With("name", "shop."+name))).OK()
		k.is(c, "1")
		c.Check(p.lastReport(submit).Name == name, "the Submit is %s", p.sent(submit)[0].Body)
	}},
	{Name: "L14/a report has the name of the library's error, and none of the application's", Once: true, BothRoles: true, Run: func(c *C) {
		for _, test := range []struct {
			want string
			work Step
		}{
			{"set-rollback-only", Op("set_rollback_only")},
			{"route-not-enabled", Call(c.App.URL + "/refused")},
			{"missing-receipt", c.Replies(200)},
			{"deadlock", c.Replies(409, "failed conflict deadlock")},
			{"cannot-prepare", c.Replies(500, "failed rollback-only;error=cannot-prepare")},
			{"", Fail(500)},
		} {
			p := proxy(c, nil)
			work := test.work
			if c.InService {
				work = c.Call(work)
			}
			c.Script(p.with(WithoutRetries(work))).Fails(Any)
			got := p.lastReport(report).ErrorName
			c.Check(got == test.want, "%s is reported as %q, want %q", JSON(test.work), got, test.want)
		}
	}},
	{Name: "L14/rejected submitted transactions share a limit, and count under their names", Once: true, Run: func(c *C) {
		// After a long wait for a leader, the limit is at its minimum.
		leaderReturns := sync.OnceValue(func() time.Time { return time.Now().Add(2500 * time.Millisecond) })
		mayCommit := c.Event("the Submits may commit")
		p := proxy(c, on{
			status: func(_ int, request *Message) *Message {
				if time.Now().Before(leaderReturns()) {
					return leaderless(c.ToNode(request))
				}
				return c.ToNode(request)
			},
			submit: func(_ int, request *Message) *Message { mayCommit.Wait(); return c.ToNode(request) },
		})
		submitted := func() Step { return p.with(Op("submit", counter(Unique("key")).add())) }

		committed := c.Go(func() { Concurrently(minLimit, func(int) { c.Script(submitted()).OK() }) })
		c.Eventually("the limit is reached", func() bool { return len(p.sent(submit)) >= minLimit })
		c.Script(submitted().With("deadline", time.Second)).Fails("overloaded")
		c.Script(submitted().With("deadline", time.Second).With("name", "book seat")).Fails("overloaded")
		mayCommit.Set()
		committed()

		c.Script(submitted()).OK()
		got := fmt.Sprint(p.lastReport(submit).Rejections)
		c.Check(got == "[{(submitted) 1} {book seat 1}]" || got == "[{book seat 1} {(submitted) 1}]", "the rejections are %s", got)
	}},
	{Name: "L14/the cluster can name the databases of a rollback", Once: true, Run: func(c *C) {
		p := proxy(c, nil)
		spy, sent := c.Spy()
		p.transaction(spy, c.Call(c.Row("a").Add(1)), Fail(500)).Fails("other")

		var list struct {
			Transactions []struct{ Participants []string }
		}
		eventually.Within(c, *Free, "the cluster has the report", func() bool {
			response := c.ToNode(&Message{Method: "GET", Path: "/v1/reports?id=" + sent(1)[0].ID})
			return response != nil && json.Unmarshal(response.Body, &list) == nil && len(list.Transactions) > 0
		})
		c.Check(slices.Equal(list.Transactions[0].Participants, c.A.Participants[:1]), "the report is listed as %+v", list)
	}},
	{Name: "L14/the kind and the place of a failure pass through services", Once: true, Run: func(c *C) {
		for failure, kind := range map[string]string{
			"conflict": "OTHER_CONFLICT", "conflict deadlock": "DEADLOCK", "conflict lock-timeout": "LOCK_TIMEOUT",
			"conflict serialization": "SERIALIZATION_FAILURE", "conflict lost-hold": "LOST_HOLD", "conflict exhausted": "EXHAUSTED",
			"conflict connection-lost": "UNAVAILABLE", "conflict interrupted": "DATABASE_INTERRUPTED",
			"second-call shop": "SECOND_CALL", "missing-receipt": "MISSING_RECEIPT", "rollback-only": "ROLLBACK_ONLY",
		} {
			p := proxy(c, nil)
			c.Script(p.with(Transaction(c.Call(c.Replies(409, "failed "+failure+";participant=shop"))).With("max_retries", 0))).Fails(Any)
			p.lastReport(report).failed(c, kind, "shop")
		}
	}},
	{Name: "L14/a lock timeout is reported with its participant, also after a retry has cured it", Layer: DatabaseRule, BothRoles: true, Run: func(c *C) {
		y := c.Row("b")
		p := proxy(c, nil)
		_, release := y.Hold()
		work := y.Add(1)
		if c.InService {
			work = c.Call(work)
		}

		runs := p.transaction(c.InRun(2, c.Then(release)), work).OK().Runs
		y.Is(101)
		r := p.lastReport(submit)
		r.failed(c, "LOCK_TIMEOUT", c.B.Participants[0])
		c.Check(r.Retries == runs-1, "after %d runs: %+v", runs, r)
	}},
	{Name: "L14/a deadlock is reported with its participant", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		y := c.Row("a")
		p := proxy(c, nil)
		c.Script(p.with(Holding(c.Call(x.Add(1)), deadlock(c, x, y), c.Call(y.Add(1))).With("max_retries", 0))).Fails("conflict")
		p.lastReport(report).failed(c, "DEADLOCK", c.A.Participants[0])
	}},
	{Name: "L14/a timeout and an error of the cluster are reported", Once: true, Run: func(c *C) {
		p := proxy(c, nil)
		c.Script(p.with(Transaction(Sleep(300*time.Millisecond), c.Row("a").Add(1)).With("timeout", 100*time.Millisecond))).Fails(Any)
		r := p.lastReport(report)
		c.Check(r.Failure == "RUN_TIMEOUT" && r.ErrorName == "transaction-timeout", "%+v", r)

		p = proxy(c, on{submit: func(int, *Message) *Message { return rejection(403, "NOT_GRANTED", "FAIL") }})
		p.transaction(c.Row("a").Add(1)).Fails("cluster")
		r = p.lastReport(report)
		r.failed(c, "CLUSTER_ERROR", "")
		c.Check(r.ErrorName == "cluster-error", "%+v", r)
	}},
	{Name: "L14/a service that cannot take part is told from one that declines", Once: true, BothRoles: true, Run: func(c *C) {
		noResponse := Call(c.Listen(func(*Message) *Message { return nil }))
		for _, test := range []struct {
			want string
			call Step
		}{
			{"APPLICATION_ERROR", c.Call(Fail(402))},
			{"APPLICATION_ERROR", c.Call(Fail(500))},
			{"ROLLBACK_ONLY", c.Call(Op("set_rollback_only"))},
			{"UNAVAILABLE", noResponse},
			{"UNAVAILABLE", c.Replies(502)},
			{"UNAVAILABLE", c.Replies(503)},
			{"UNAVAILABLE", c.Replies(504)},
			{"UNAVAILABLE", Call(c.App.URL + "/refused")},
			{"UNAVAILABLE", c.Replies(500, "none;unavailable")},
			{"UNAVAILABLE", c.Replies(500, "failed rollback-only;unavailable")},
		} {
			p := proxy(c, nil)
			work := test.call
			if c.InService {
				work = c.Call(work)
			}
			p.transaction(work).Fails(Any)
			got := p.lastReport(report).Failure
			c.Check(got == test.want, "%s is reported as %s, want %s", JSON(test.call), got, test.want)
		}

		x := c.Row("a")
		p := proxy(c, nil)
		p.transaction(Try(noResponse), x.Add(1)).OK() // the application may do without the service
		p.lastReport(submit).failed(c, "", "")
		x.Is(101)
	}},
	{Name: "L14/a database that refuses branches or is down is not an error of the application", Layer: DatabaseRule, Run: func(c *C) {
		pools := c.Pools
		port, cutOff := relay(c, pools.A.Port)
		pools.A.Port = port
		pools.B.Participant = "not-registered"
		broken := c.StartApp(pools)

		// reported returns the failures that are reported if the application is the caller, and if it is a service.
		reported := func(work Step) (failures []string) {
			for caller, step := range map[*App]Step{broken: work, c.App: broken.Call(work)} {
				p := proxy(c, nil)
				c.PostTo(caller, "/run", nil, p.with(Transaction(step).With("max_retries", 0).With("timeout", *Short))).Fails(Any)
				failures = append(failures, p.lastReport(report).Failure)
			}
			return failures
		}

		for _, failure := range reported(c.Row("b").Add(1)) {
			c.Check(failure == "UNAVAILABLE", "a refused branch is reported as %s", failure)
		}

		// Some pools wait for a connection instead of failing, and a timeout counts as a fault too.
		cutOff()
		for _, failure := range reported(c.Row("a").Add(1)) {
			c.Check(slices.Contains([]string{"UNAVAILABLE", "EXHAUSTED", "RUN_TIMEOUT"}, failure), "a database that is down is reported as %s", failure)
		}
	}},
	{Name: "L14/a 5xx status counts as a fault, and a 4xx status does not", Layer: AdapterRule, Run: func(c *C) {
		k := newNameStats(c)
		k.breaks("SERVICE_ERROR", c.Call(Fail(500)))
		k.declines(c.Call(Fail(402)))
		k.declines(Try(c.Call(Fail(500))), c.Call(Fail(402)))

		// The middleware keeps the handler's status, although the run has failed.
		k.declines(c.Call(c.Row("a").Add(1), Op("set_rollback_only"), Fail(402)))
		k.declines(c.Call(Op("transaction", Fail(402))))
	}},
	{Name: "L14/invalid SQL counts as a fault if it was the last statement", Run: func(c *C) {
		x := c.Row("a")
		missingColumn := Query("a", "SELECT missing FROM accounts")
		k := newNameStats(c)
		at := k.breaks("INVALID_SQL", x.Add(1), missingColumn).GetDependency()
		c.Check(at == c.A.Participants[0], "the fault is at %q", at)
		k.breaks("INVALID_SQL", Exec("a", "UPDATE accounts SET WHERE"))
		k.breaks("INVALID_SQL", Try(missingColumn), Op("set_rollback_only"))
		k.breaks("INVALID_SQL", Begin("a", x.Add(1), Begin("a", missingColumn))) // the ORM then rolls back to its savepoint

		k.declines(Try(missingColumn), x.Read(), Fail(402))
		k.declines(Try(missingColumn), c.Row("b").Read(), Fail(402))
		k.declines(Try(missingColumn), x.Insert(1)) // a duplicate key
		if c.Engine.IsPostgres() {
			k.declines(Exec("a", "INSERT INTO documents VALUES ('mallory')"))  // 42501, from row-level security
			k.breaks("INVALID_SQL", Begin("a", Try(missingColumn), x.Exec(1))) // the aborted transaction refuses the update
		}
	}},
	{Name: "L14/successes without the cluster travel in the next report, and count as commits", Once: true, Run: func(c *C) {
		x := c.Row("a")
		k := newNameStats(c)
		once := k.with(Transaction(x.Add(1)).With("id", Unique(k.name+"-")))
		c.Script(k.with(Transaction()), k.with(Transaction(x.Read())), k.with(InOnePhase(x.Add(1))), once).OK(Any)
		k.want.commits = 4
		k.check("")

		c.Script(once).Fails("already-committed")
		c.Script(k.with(Transaction(x.Read()))).OK(Any)
		k.want.commits++
		k.declines(Fail(402))
		x.Is(102)

		p := proxy(c, nil)
		c.Script(p.with(Transaction(x.Read()).With("name", "browse")), p.with(InOnePhase(x.Add(1)).With("name", "browse"))).OK(Any)
		c.Check(len(p.sent(submit))+len(p.sent(report)) == 0, "a success has sent a request")
		c.Script(p.with(Op("submit", counter(Unique("key")).add()))).OK()
		got := fmt.Sprint(p.lastReport(submit).Successes)
		c.Check(got == "[{browse 2}]", "the successes are %s", got)
		x.Is(103)
	}},
	{Name: "L14/a report that fails or hangs changes nothing, and is not repeated", Once: true, Run: func(c *C) {
		for _, answer := range []Handler{
			func(*Message) *Message { return nodeError(503, "NO_LEADER", "RESEND") },
			func(*Message) *Message { <-c.Context().Done(); return nil },
		} {
			p := proxy(c, on{report: first(c, answer)})
			p.transaction(Fail(500)).Fails("other", "failed on purpose")
			p.lastReport(report)
			Linger()
			c.Check(len(p.sent(report)) == 1, "%d tries", len(p.sent(report)))
		}
	}},
}

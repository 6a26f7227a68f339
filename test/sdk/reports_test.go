package sdk

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/test/support/eventually"
)

// callerReport is what a caller tells the cluster about a transaction.
type callerReport struct {
	Name, Duration, Failure, Participant string
	Retries                              int

	Calls []struct {
		Service, Duration string
		Status            int
	}
	OmittedCalls int `json:"omitted_calls"`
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
	{Name: "L14/a rollback lists at most 16 calls, and a Submit none", Once: true, Run: func(c *C) {
		x := c.Row("a")
		p := proxy(c, nil)
		succeeds := c.Replies(200, "none")
		p.transaction(append(slices.Repeat([]Step{succeeds}, 17), c.Replies(402, "none"))...).Fails("other")
		r := p.lastReport(report)
		c.Check(len(r.Calls) == 16 && r.Calls[15].Status == 402 && r.OmittedCalls == 2, "%+v", r)

		p.transaction(c.InRun(1, c.Replies(409, "failed conflict")), succeeds, x.Add(1)).OK()
		c.Check(p.lastReport(submit).Calls == nil, "the Submit has calls")
		x.Is(101)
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
		c.Check(p.lastReport(report).Failure == "RUN_TIMEOUT", "%+v", p.lastReport(report))

		p = proxy(c, on{submit: func(int, *Message) *Message { return rejection(403, "NOT_GRANTED", "FAIL") }})
		p.transaction(c.Row("a").Add(1)).Fails("cluster")
		p.lastReport(report).failed(c, "CLUSTER_ERROR", "")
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
	{Name: "L14/a report that fails or hangs changes nothing, and is not repeated", Once: true, Run: func(c *C) {
		for _, answer := range []Handler{
			func(*Message) *Message { return nodeError(503, "NO_LEADER", "RESEND") },
			func(*Message) *Message { <-c.Context().Done(); return nil },
		} {
			p := proxy(c, on{report: first(c, answer)})
			p.transaction(Fail(500)).Fails("other", "failed on purpose")
			p.lastReport(report)
			linger()
			c.Check(len(p.sent(report)) == 1, "%d tries", len(p.sent(report)))
		}
	}},
}

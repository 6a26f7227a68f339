package sdk

import (
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

const secretInQuery = "hunter2"

func keepsSecret(c *C, r Result) {
	c.Helper()
	c.Check(!strings.Contains(r.Error.Message, secretInQuery), "the error shows the query string: %s", r.Error.Message)
}

// inventedReceipts returns the value of a header that answers a request with n different receipts.
func inventedReceipts(c *C, request *Message, n int) string {
	h := c.Sent(request)
	value := fmt.Sprint(n)
	for i := range n {
		value += fmt.Sprintf(" p=%s:%s:q%d", h.ID, h.Run, i)
	}
	return value
}

var headerCases = []Case{
	{Name: "headers/an error about a call leaves out the query string of its URL", Layer: AdapterRule, Run: func(c *C) {
		const query = "/pay?key=" + secretInQuery
		answers := func(response *Message) string { return c.Listen(func(*Message) *Message { return response }) + query }

		keepsSecret(c, c.Transaction(Call(answers(Reply(200)))).Fails("missing-receipt", "/pay"))
		keepsSecret(c, c.Transaction(Call(answers(Reply(500, "failed rollback-only")))).Fails("rollback-only"))

		elsewhere := &Message{Status: http.StatusTemporaryRedirect, Header: http.Header{"Location": {answers(Reply(200))}}}
		keepsSecret(c, c.Transaction(Call(answers(elsewhere))))

		// The service is gone before the prepare. Some HTTP clients put the URL into their own error then.
		gone := c.ListenTLS(func(*Message) *Message {
			response := Reply(200, "none;hold="+foreignTicket("stock"))
			response.Header = http.Header{"Connection": {"close"}}
			return response
		}, nil)
		keepsSecret(c, c.Script(Holding(Call(gone.URL+query), c.Then(gone.Close)).With("max_retries", 0)).Fails("conflict"))
	}},
	{Name: "headers/a transaction commits in the caller and in a service", Run: func(c *C) {
		x, y := c.Rows()
		r := c.Transaction(x.Add(-10), c.Call(y.Add(10)), c.Then(func() { x.Is(100); y.Is(100) })).OK()
		x.Is(90)
		y.Is(110)
		c.Script(Op("get").With("id", r.ID)).OK("COMMIT")
	}},
	{Name: "headers/a failed function leaves nothing in the caller or in a service", Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(x.Add(-10), c.Call(y.Add(10)), Fail(500)).Fails("other", "failed on purpose")
	}},
	{Name: "headers/every call names its run, and every run has a new id", Layer: ProtocolRule, Run: func(c *C) {
		spy, sent := c.Spy()
		c.Script(spy, Transaction(spy, c.Call(spy), c.InRun(1, c.Replies(409, "failed conflict"))), spy).OK().Ran(2)
		h := sent(6)
		c.Check(h[0] == Sent{} && h[5] == Sent{}, "a header outside the run: %v", h)
		c.Check(regexp.MustCompile("^"+IDPrefix+"[a-z0-9]{20}$").MatchString(h[1].ID), "the id is %q", h[1].ID)
		c.Check(h[1].ID == h[2].ID && h[1].Run == h[2].Run && h[2].Timeout <= h[1].Timeout, "the service has changed the header: %v", h)
		c.Check(h[1].Expires.Equal(h[2].Expires) && h[1].Call != h[2].Call, "the service must keep the expiry, and name its call anew: %v", h)
		c.Check(h[1].ID != h[3].ID && h[1].Run != h[3].Run, "two runs have one name: %v", h)
	}},
	{Name: "headers/the longest names commit", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewRun()
		run.ID = (run.ID + "-._" + strings.Repeat("Z", 48))[:48]
		run.Run = "Run456789012345"
		run.Call(x.Add(1)).OK()
		run.Commit(1)
		x.Is(101)
	}},
	{Name: "headers/a request without a transaction gets no receipts", Layer: AdapterRule, Run: func(c *C) {
		r := c.Script(c.Row("a").Read()).OK("100")
		c.Check(r.Header.Values(ReceiptsHeader) == nil, "%v", r.Message)
	}},
	{Name: "headers/a service returns its receipts and those of its calls", Layer: AdapterRule, Run: func(c *C) {
		x, y := c.Rows()
		run := c.NewRun()
		r := run.Call(x.Add(-10), c.Call(y.Add(10))).OK()
		for _, participant := range []string{c.A.Participants[0], c.B.Participants[0]} {
			c.Check(strings.Contains(r.Header.Get(ReceiptsHeader), " "+participant+"="+run.ID+":"+run.Run+":"), "no receipt of %s: %v", participant, r.Message)
		}
		c.Check(run.Prepared() == 2, "%d branches are prepared", run.Prepared())
		x.Is(100)
		run.Commit(2)
		x.Is(90)
		y.Is(110)
	}},
	{Name: "headers/a failure replaces a successful response and keeps a failed one", Layer: AdapterRule, Run: func(c *C) {
		for failure, status := range map[string]int{
			"failed conflict": 409, lockTimedOut: 409, "failed second-call shop": 409, "failed missing-receipt": 500, "failed rollback-only": 500,
		} {
			x := c.Row("a")
			failing := c.Replies(500, failure)
			c.Serve(x.Add(1), Try(failing)).Answers(status, failure)
			c.Serve(Try(failing), Fail(418)).Answers(418, failure)
		}
		c.Serve(Try(c.Replies(200, "failed in-a-new-way"))).Answers(500, "failed rollback-only")
	}},
	{Name: "headers/of several failures the gravest counts", Layer: ProtocolRule, Run: func(c *C) {
		order := []string{"failed conflict", lockTimedOut, "failed second-call shop", "failed missing-receipt", "failed rollback-only"}
		for i := range len(order) - 1 {
			for first := range 2 {
				// Both calls start before either ends, because a request with a failure refuses calls.
				arrived := c.Event("the second call has arrived")
				returned := c.Event("the first call has returned")
				early := Call(c.Listen(func(*Message) *Message { arrived.Wait(); return Reply(500, order[i+first]) }))
				late := Call(c.Listen(func(*Message) *Message { arrived.Set(); returned.Wait(); return Reply(500, order[i+1-first]) }))
				c.Serve(Parallel(Try(Try(early), c.Then(returned.Set)), Try(late)), Fail(418)).Answers(418, order[i+1])
			}
		}
	}},
	{Name: "headers/a caller cannot commit after a failure, whatever the status", Layer: ProtocolRule, Run: func(c *C) {
		for _, status := range []int{200, 500} {
			for failure, kind := range map[string]string{"missing-receipt": "missing-receipt", "rollback-only": "rollback-only", "in-a-new-way": "rollback-only", "second-call o'rders": "rollback-only"} {
				c.Transaction(c.Row("a").Add(1), Try(c.Replies(status, "failed "+failure))).Fails(kind).Yields(kind)
			}
		}
	}},
	{Name: "headers/the application gets the response that reports a conflict", Layer: AdapterRule, Run: func(c *C) {
		service := c.Listen(func(*Message) *Message { return Reply(409, "failed conflict").With("results", []string{"the body"}) })
		r := c.Transaction(c.InRun(1, Try(Call(service)))).OK().Ran(2)
		c.Check(len(r.Results) == 2 && r.Results[0] == "the body", "%v", r.Message)
	}},
	{Name: "headers/a failure of the run keeps the function's error as its cause", Layer: ProtocolRule, Run: func(c *C) {
		r := c.Transaction(Try(c.Replies(200)), Fail(500)).Fails("missing-receipt", "failed on purpose")
		c.Check(strings.HasPrefix(r.Error.ID, IDPrefix), "the error has no id: %v", r.Message)
	}},
	{Name: "headers/invalid receipts are missing receipts", Layer: ProtocolRule, Run: func(c *C) {
		for _, values := range [][]string{
			{}, {""}, {"none", "none"}, {"1 p=RUN:q", "1 p=RUN:r"}, {"0"}, {"1"}, {"2 p=RUN:q"}, {"1 p=RUN:q p=RUN:r"}, {"none p=RUN:q"}, {"p=RUN:q"}, {"1  p=RUN:q"},
			{"1 p=other:Run45678:q"}, {"1 p=ID:Run45678:q"}, {"1 p=RUN0:q"}, {"1 p=RUN:"}, {"1 P=RUN:q"}, {"1 RUN:q"}, {"1 p=RUN:q'"}, {"1 p=RUN:" + strings.Repeat("q", 65)},
			{"65" + strings.Repeat(" p=RUN:q", 65)},
			{"none;read=P"}, {"none;hold=" + foreignTicket("unasked")},
		} {
			service := c.Listen(func(request *Message) *Message {
				h := c.Sent(request)
				var receipts []string
				for _, value := range values {
					receipts = append(receipts, strings.NewReplacer("RUN", h.ID+":"+h.Run, "ID", h.ID).Replace(value))
				}
				return Reply(200, receipts...)
			})
			r := c.Transaction(Try(Call(service)))
			c.Check(r.Error.Kind == "missing-receipt" && r.Last() == "missing-receipt", "%q: %v", values, r.Message)
		}
	}},
	{Name: "headers/a service fails instead of returning more than 64 receipts", Once: true, Run: func(c *C) {
		full := Call(c.Listen(func(request *Message) *Message { return Reply(200, inventedReceipts(c, request, 64)) }))
		c.Serve(c.Row("a").Add(1), full).Answers(500, "failed rollback-only").Says("64")

		holding := c.Listen(func(request *Message) *Message {
			if request.HasParameter("end") {
				return Reply(200, inventedReceipts(c, request, 64)+";hold=stock@done")
			}
			return Reply(200, "none;hold="+foreignTicket("stock"))
		})
		run := c.NewHoldingRun()
		run.Call(c.Row("a").Add(1), Call(holding)).OK()
		run.End("prepare").Answers(500, "failed rollback-only").Says("64")
	}},
	{Name: "headers/a receipt that arrives twice counts once", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		var cached *Message
		cache := c.Listen(func(request *Message) *Message {
			if cached == nil {
				cached = c.Forward(request)
			}
			return Reply(200, cached.Receipts())
		})
		c.Transaction(Call(cache, x.Add(1)), Call(cache, x.Add(1))).OK()
		x.Is(101)
	}},
	{Name: "headers/a call with an error status leaves nothing, even with receipts", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		gateway := c.Listen(func(request *Message) *Message {
			response := c.Forward(request)
			response.Status = 502
			return response
		})
		c.Transaction(Try(Call(gateway, y.Add(1))), x.Add(1)).OK("other")
		x.Is(101)
	}},
	{Name: "headers/a call without a response leaves nothing", Layer: AdapterRule, Run: func(c *C) {
		x, y := c.Rows()
		lost := c.Listen(func(request *Message) *Message { c.Forward(request); return nil })
		c.Transaction(Try(Call(lost, y.Add(1))), x.Add(1)).OK("other")
		x.Is(101)
		y.Unlocked()
		c.Transaction(Try(Call(lost, y.Add(1)))).OK("other") // there is no Submit
	}},
	{Name: "headers/a fallback commits without the call that has failed", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(Try(c.Call(y.Add(1), Fail(500))), c.Call(x.Add(1))).OK("other")
		x.Is(101)
	}},
	{Name: "headers/a redirect in front of the middleware is followed", Layer: AdapterRule, Run: func(c *C) {
		for _, status := range []int{307, 308} {
			x := c.Row("a")
			proxy := c.Listen(func(request *Message) *Message {
				if request.Path == "/orders" {
					return &Message{Status: status, Header: http.Header{"Location": {"/orders/"}}}
				}
				return c.Forward(request)
			})
			c.Transaction(Call(proxy+"/orders", x.Add(1))).OK()
			x.Is(101)
		}
	}},
	{Name: "headers/the receipts of a redirect count", Layer: ProtocolRule, Run: func(c *C) {
		for _, status := range []int{301, 302, 303, 307, 308} {
			x := c.Row("a")
			service := c.Listen(func(request *Message) *Message {
				if request.Path != "/orders" {
					return Reply(200, "none")
				}
				response := c.Forward(request)
				response.Status = status
				response.Header.Set("Location", "/orders/7")
				return response
			})
			c.Transaction(Call(service+"/orders", x.Add(1))).OK()
			x.Is(101)
		}
	}},
	{Name: "headers/a redirect to another host or port gets no signed header", Layer: AdapterRule, Run: func(c *C) {
		var location atomic.Pointer[string]
		redirects := func(request *Message) *Message {
			if request.Path == "/orders" {
				return &Message{Status: http.StatusTemporaryRedirect, Header: http.Header{"Location": {*location.Load()}}}
			}
			c.Check(c.Sent(request).ID == "", "the header has reached %s", *location.Load())
			return Reply(200)
		}

		service := c.Listen(redirects)
		for _, origin := range []string{strings.Replace(service, "127.0.0.1", "localhost", 1), c.Listen(redirects)} {
			location.Store(new(origin + "/stranger"))
			c.Transaction(Call(service + "/orders")).Fails(Any)
		}
	}},
	{Name: "headers/a permanent move needs no receipts", Layer: AdapterRule, Run: func(c *C) {
		service := c.Listen(func(request *Message) *Message {
			if request.Path == "/orders" {
				return &Message{Status: 301, Header: http.Header{"Location": {"/orders/"}}}
			}
			c.Check(c.Sent(request).ID != "", "the redirected call has lost its header")
			return Reply(200, "none")
		})
		c.Transaction(Call(service + "/orders")).OK()
	}},
	{Name: "headers/a redirect that may follow work needs receipts", Layer: AdapterRule, Run: func(c *C) {
		for _, status := range []int{302, 303} {
			service := c.Listen(func(request *Message) *Message {
				if request.Path == "/orders" {
					return &Message{Status: status, Header: http.Header{"Location": {"/orders/7"}}}
				}
				return Reply(200, "none")
			})
			c.Transaction(Call(service + "/orders")).Fails("missing-receipt")
		}
	}},
}

func between(d, low, high time.Duration) bool { return low <= d && d <= high }

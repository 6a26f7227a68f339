package sdk

import (
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// elsewhere is the response of a replica that is not the holder.
func elsewhere() *Message { return Reply(http.StatusMisdirectedRequest, "elsewhere "+foreignHolder) }

// patientlyHolding is Holding with the time to use up all 256 misses, one after the other, on a busy machine.
func patientlyHolding(steps ...Step) Step {
	return patient(steps...).With("hold", true).With("timeout", 2*Timeout)
}

// atPrepare returns the URL of a proxy that passes end=prepare to h, and forwards all other requests.
func atPrepare(c *C, h Handler) string {
	return c.Listen(func(request *Message) *Message {
		if request.Parameter("end") == "prepare" {
			return h(request)
		}
		return c.Forward(request)
	})
}

// endsWith returns a call of a service "stock" that begins a hold, and gives this answer to the request that ends it.
func endsWith(c *C, answer *Message) Step {
	return Call(c.Listen(func(request *Message) *Message {
		if request.HasParameter("end") {
			return answer
		}
		return Reply(200, "none;hold="+foreignTicket("stock"))
	}))
}

var seekCases = []Case{
	{Name: "H4/calls find their holder among two replicas behind a round-robin balancer", Once: true, Run: func(c *C) {
		orders := roundRobin(c, c.App, replica(c)) + "/run"
		for range 2 {
			order := c.AbsentRow("a")
			c.Holding(Call(orders, order.Insert(5)), Call(orders, order.Add(2)), Call(orders, order.Read())).OK("7").Ran(1)
			order.Is(7)
		}
	}},
	{Name: "H4/another replica answers 421 without running the handler", Layer: AdapterRule, Run: func(c *C) {
		run := c.NewHoldingRun()
		holder, _, _ := strings.Cut(strings.TrimPrefix(run.Call(c.Row("a").Read()).Parameter("hold"), ServiceName+"@"), ".")
		run.End("drop").OK()

		run.Tickets[ServiceName] = foreignTicket(ServiceName)
		run.Call(c.Never("the handler runs").With("name", strings.Repeat("x", 90_000))).Answers(421, "elsewhere "+holder)
		run.End("prepare").Answers(421, "elsewhere "+holder)
		run.End("drop").Answers(421, "elsewhere "+holder)
	}},
	{Name: "H4/a sender repeats a request with its body, and names the run for the balancer", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		var turn atomic.Int64
		balancer := c.Listen(func(request *Message) *Message {
			h := c.Sent(request)
			c.Check(request.Header.Get(RunHeader) == h.ID+":"+h.Run, "%s has %v", request.Method, request.Header)
			if turn.Add(1)%3 != 1 {
				return elsewhere()
			}
			return c.Forward(request)
		})
		c.Holding(Call(balancer, x.Add(1)), Call(balancer, x.Add(2), x.Read())).OK("103").Ran(1)
		x.Is(103)
	}},
	{Name: "H4/a sender leaves a connection that leads to the wrong replica", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		var once sync.Once
		var stuck string
		balancer := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			once.Do(func() { stuck = r.RemoteAddr })
			Handler(func(request *Message) *Message {
				if r.RemoteAddr == stuck {
					return elsewhere()
				}
				return c.Forward(request)
			}).ServeHTTP(w, r)
		}))
		c.Cleanup(balancer.Close)

		c.Script(Holding(c.Call(x.Add(1)), Call(balancer.URL, x.Add(2))).With("max_retries", 0)).OK()
		x.Is(103)
	}},
	{Name: "H4/a service that is down is an ordinary error, and a broken connection is no miss", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		breaking, requests := recording(c, func(*Message) *Message { return nil })
		c.Holding(c.Call(x.Add(1)), Try(Call(deadReplica)), Try(Call(breaking)), c.Call(x.Add(2))).OK("other", "other").Ran(1)
		x.Is(103)

		// Some clients repeat such a request once by themselves.
		c.Check(len(requests()) <= 2, "%d requests on connections that broke", len(requests()))
	}},
	{Name: "H4/two services with the same name never join each other's holds", Once: true, Alone: true, Run: func(c *C) {
		namesake := replica(c).Call(c.Never("the handler runs"))
		run := patientlyHolding(c.Call(c.Row("a").Add(1)), namesake)
		c.Script(run.With("max_retries", 0)).FailsWith("conflict", "holder-unreachable", "same name", RunHeader)
	}},
	{Name: "H4/only a signed answer makes the sender repeat a request", Layer: ProtocolRule, Run: func(c *C) {
		for status, answer := range map[int]string{421: "elsewhere " + foreignHolder, 429: "busy"} {
			stranger, requests := recording(c, func(request *Message) *Message {
				reply := Reply(status)
				reply.Header.Set(ReceiptsHeader, foreignKey.SignResponse(request.Header, answer))
				return reply
			})
			c.Holding(Try(Call(stranger))).OK("other").Ran(1)

			// The Fetch standard itself repeats a request once after status 421.
			c.Check(len(requests()) == 1 || status == 421 && len(requests()) == 2, "%d requests after %q", len(requests()), answer)
		}
	}},
}

var malformedTickets = []string{
	"orders", "orders@", "orders@" + foreignHolder, "orders@../../etc/passwd." + foreignStep, foreignTicket(""), foreignTicket("o'rders"),
	foreignTicket(strings.Repeat("n", 65)), foreignTicket("stock") + "+", foreignTicket("stock") + "+" + foreignTicket("stock"),
}

var holdEndCases = []Case{
	{Name: "H5/a hold ends with OPTIONS to the URL of its first call, with that call's headers", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		service, requests := recording(c, c.Forward)
		kept := map[string]string{"Authorization": "Bearer secret", "X-Tenant": "alice"}
		headers := map[string]string{"Idempotency-Key": "7", "X-Idempotency-Token": "7", "If-Match": "*", "X-HTTP-Method-Override": "POST"}
		maps.Copy(headers, kept)
		calls := []Step{Call(service+"/orders?shop=1", x.Add(1)).With("headers", headers), Call(service+"/lines", x.Add(1))}
		c.Holding(calls...).OK()
		c.Holding(append(calls, Fail(500))...).Fails("other")
		x.Becomes(102)

		c.Eventually("both holds have ended", func() bool { return len(requests()) >= 6 })
		for i, how := range map[int]string{2: "prepare", 5: "drop"} {
			end := requests()[i]
			c.Check(end.Method == "OPTIONS" && end.Path == "/orders?shop=1" && end.Parameter("end") == how && len(end.Body) == 0, "%s %s %v", end.Method, end.Path, end.Header)
			for name := range headers {
				want := kept[name]
				c.Check(end.Header.Get(name) == want, "end=%s has %s: %q, want %q", how, name, end.Header.Get(name), want)
			}
		}
	}},
	{Name: "H5/the end passes the application's security, which still guards all other requests", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		call := Call(c.App.URL+"/guarded", x.Add(1)).With("headers", map[string]string{"Authorization": "Bearer secret"})
		c.Holding(call, call).OK()
		x.Is(102)

		run := c.NewHoldingRun()
		run.Call(x.Add(1)).OK()
		for _, request := range []*Message{
			{Method: "OPTIONS"},
			{Method: "OPTIONS", Header: run.HeaderFor("OPTIONS")},
			{Method: "POST", Header: run.Header(), Body: ScriptBody([]Step{c.Never("the handler runs")})},
		} {
			request.Path = "/guarded"
			r := c.ForwardTo(c.App, request)
			c.Check(r != nil && (r.Status == 401 || r.Status == 403), "%s with %v: %v", request.Method, request.Header, r)
		}
		run.End("drop")
	}},
	{Name: "H5/a forged or malformed ticket or end is refused, and leaves the hold as it is", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewHoldingRun()
		never := c.Never("the handler runs")
		older := run.Call(x.Add(1)).OK().Parameter("hold")
		run.Call(x.Add(2)).OK()

		leaked := run.HeaderFor("OPTIONS").Get(TransactionHeader)
		for _, forged := range []string{
			strings.Replace(leaked, ";sig=", ";end=drop;sig=", 1), leaked + ";end=drop", Unsigned(leaked) + ";end=prepare",
			foreignKey.SignRequestFor("OPTIONS", Unsigned(leaked)+";end=prepare"), FirstKey.SignRequestFor("OPTIONS", Unsigned(leaked)+";end=commit"),
		} {
			withoutBody(c, "OPTIONS", http.Header{TransactionHeader: {forged}}).Answers(403, "refused")
		}
		c.Post("/run", run.HeaderWith("POST", ";end=drop"), never).Answers(403, "refused")

		leaked = run.Header().Get(TransactionHeader)
		withHeader(c, never, replaceParameter(leaked, "hold", ";hold="+older)).Answers(403, "refused")
		for _, tickets := range malformedTickets {
			withHeader(c, never, FirstKey.SignRequest(replaceParameter(Unsigned(leaked), "hold", ";hold="+tickets))).Answers(403, "refused")
		}

		run.End("prepare").OK()
		run.Commit(1)
		x.Is(103)
	}},
	{Name: "H5/a forged or malformed ticket in a response is a missing receipt", Once: true, Run: func(c *C) {
		x := c.Row("a")
		rewinding := c.Listen(func(request *Message) *Message {
			response := c.Forward(request)
			response.Header.Set(ReceiptsHeader, replaceParameter(response.Header.Get(ReceiptsHeader), "hold", ";hold="+request.Parameter("hold")))
			return response
		})
		c.Holding(c.Call(x.Add(1)), Call(rewinding, x.Add(2))).Fails("missing-receipt")

		for _, tickets := range malformedTickets {
			c.Holding(c.Replies(200, "none;hold="+tickets)).Fails("missing-receipt")
		}
	}},
	{Name: "H5/a call cannot declare a hold to be done or busy", Once: true, Run: func(c *C) {
		for _, state := range []string{"done", "busy"} {
			x := c.Row("a")
			liar := c.Replies(200, "none;hold="+ServiceName+"@"+state)
			c.Holding(c.Call(x.Add(1)), liar).Fails("missing-receipt")
			x.Unlocked()

			// With an error status, a library may also ignore the ticket.
			liar = c.Replies(404, "none;hold="+ServiceName+"@"+state+";read-only")
			if r := c.Holding(c.Call(x.Add(1)), Try(liar)); r.Error.Kind == "" {
				x.Is(101)
			}
		}
	}},
	{Name: "H5/a prepare without an answer is retried in a new run", Layer: ProtocolRule, Run: func(c *C) {
		for _, answer := range []*Message{nil, Reply(http.StatusBadGateway)} {
			x := c.Row("a")
			lossy := atPrepare(c, func(request *Message) *Message { c.Forward(request); return answer })
			r := c.Holding(c.InRun(1, Call(lossy, x.Add(10))), c.Call(x.Add(1))).OK()
			c.Check(r.Runs > 1, "%v", r.Message)
			x.Is(101)
		}
	}},
	{Name: "H5/a gateway that answers OPTIONS itself is named in the error", Layer: ProtocolRule, Run: func(c *C) {
		for _, status := range []int{200, 405} {
			x, y := c.Rows()
			gateway := atPrepare(c, func(*Message) *Message { return Reply(status) })
			c.Holding(x.Add(1), Call(gateway, y.Add(1))).FailsWith("rollback-only", "hold-not-prepared", "gateway", "CORS", "OPTIONS", TransactionHeader).Ran(1)
		}

		x := c.Row("a")
		corsAsAdvised := c.Listen(func(request *Message) *Message {
			if request.Method == "OPTIONS" && request.Header.Get(TransactionHeader) == "" {
				return Reply(200)
			}
			return c.Forward(request)
		})
		c.Holding(Call(corsAsAdvised, x.Add(1))).OK()
		x.Is(101)
	}},
	{Name: "H5/a caller submits only if every ticket is done", Once: true, Run: func(c *C) {
		for _, answer := range []string{"none", "none;hold=stock@done"} {
			service := c.Listen(func(request *Message) *Message {
				if request.HasParameter("end") {
					return Reply(200, answer)
				}
				return Reply(200, "none;hold="+foreignTicket("stock")+"+"+foreignTicket("mail"))
			})
			c.Holding(c.Row("a").Add(1), Call(service)).Fails("rollback-only")
		}
	}},
	{Name: "H5/a prepare does not count with an error status or a malformed answer", Once: true, Run: func(c *C) {
		const done = ";hold=stock@done"
		for _, answer := range []*Message{Reply(404, "none"+done), Reply(200, "1 p=other:Run45678:q"+done), Reply(200, "none;read=P"+done)} {
			c.Holding(c.Row("a").Add(1), endsWith(c, answer)).Fails(Any).Ran(1)
		}
	}},
	{Name: "H5/a prepare without the service's ticket does not succeed", Once: true, Run: func(c *C) {
		r := c.NewHoldingRun().End("prepare")
		c.Check(r.Receipts() == lostHold, "want %q, got %v", lostHold, r.Message)
	}},
	{Name: "H5/a call cannot return a ticket for the service that waits for it", Once: true, Run: func(c *C) {
		liar := c.Replies(200, "none;hold="+foreignTicket(ServiceName))
		c.NewHoldingRun().Call(c.Row("a").Add(1), Try(liar)).Answers(500, "failed missing-receipt")
	}},
	{Name: "H5/an error of the prepare fails the run", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		x, y := c.Rows()
		duplicate := c.Call(Exec("b", "INSERT INTO deferred VALUES ("+text(y.ID)+")"))
		c.Holding(x.Add(1), c.Call(y.Add(1)), duplicate, duplicate).Fails("rollback-only").Ran(1)
	}},
	{Name: "H5/a hold ends although OPTIONS has no route that takes part", Once: true, Run: func(c *C) {
		run := c.NewHoldingRun()
		run.Call(c.Row("a").Add(1)).OK()
		send(c, "OPTIONS", "/refused", run.HeaderWith("OPTIONS", ";end=drop")).Answers(200, "none")
	}},
	{Name: "H5/a drop with any ticket ends the hold, and those that it began", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		other := stock(c)
		run := c.NewHoldingRun()
		r := run.Call(x.Add(1), other.Call(y.Add(1))).OK()
		older := run.Tickets[ServiceName]
		c.Check(r.Parameter("hold") == older+"+"+run.Tickets["stock"], "want the service's own ticket first: %v", r.Message)
		run.Call(x.Add(1)).OK()

		run.Tickets[ServiceName] = older
		run.End("drop").Answers(200, "none")
	}},
}

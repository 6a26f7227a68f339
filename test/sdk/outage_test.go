package sdk

import (
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

const inOutage = "no node has reported a leader for 5 s"

// outwaiting returns a transaction whose deadline is longer than the default of every library.
func outwaiting(steps ...Step) Step { return Transaction(steps...).With("deadline", 3*Timeout) }

// interruptible returns a proxy that answers no request while down is set. For a Status, it calls whileDown instead.
func interruptible(c *C, down *atomic.Bool, whileDown Handler) *nodeProxy {
	unless := func(h Handler) func(int, *Message) *Message {
		return func(_ int, request *Message) *Message {
			if down.Load() {
				return h(request)
			}
			return c.ToNode(request)
		}
	}
	drop := unless(func(*Message) *Message { return nil })
	return proxy(c, on{status: unless(whileDown), submit: drop, check: drop, release: drop})
}

var outageCases = []Case{
	{Name: "L8/in an outage, transactions fail at once unless they have a long deadline", Once: true, Run: func(c *C) {
		x := c.Row("a")
		var down atomic.Bool
		down.Store(true)
		p := interruptible(c, &down, func(request *Message) *Message { return leaderless(c.ToNode(request)) })
		patient := c.Go(func() { c.Script(p.with(outwaiting(x.Add(1)))).OK() })

		p.transaction(c.Never("a run starts")).FailsWith("cluster", "no-leader", inOutage)

		// These could not wait for 5 s, and a pause in the traffic does not make the client forget the outage.
		time.Sleep(*Short) // paces: the absence of traffic is the subject
		for _, step := range []Step{Transaction(c.Never("a run starts")), Op("submit", counter(Unique("key")).add())} {
			c.Eventually("a short deadline is enough", func() bool {
				r := c.Script(p.with(step.With("deadline", time.Second))).Fails("cluster")
				return r.Error.Code == "NO_LEADER" && strings.Contains(r.Error.Message, inOutage)
			})
		}

		down.Store(false)
		patient()
		p.transaction(x.Add(1)).OK()
		x.Is(102)
	}},
	{Name: "L8/an outage ends without traffic, and so do its searches", Once: true, Run: func(c *C) {
		var down atomic.Bool
		down.Store(true)
		p := interruptible(c, &down, func(*Message) *Message { <-c.Context().Done(); return nil })
		Concurrently(8, func(int) { p.transaction(c.Never("a run starts")).FailsWith("cluster", "no-leader", inOutage) })

		down.Store(false)
		searches := len(p.sent(status))
		c.Eventually("the client searches by itself", func() bool { return len(p.sent(status)) > searches })
		c.Eventually("the searches end", func() bool {
			searches = len(p.sent(status))
			time.Sleep(2 * time.Second) // paces: longer than a search and the pause after it
			return len(p.sent(status)) == searches
		})
		p.transaction().OK()
	}},
	{Name: "L8/an outage ends the wait behind a Submit, but not the Submit", Once: true, Run: func(c *C) {
		x := c.Row("a")
		var down atomic.Bool
		p := interruptible(c, &down, func(*Message) *Message { return nil })
		first := c.Go(func() { p.transaction(x.Add(1), c.Then(func() { down.Store(true) })).OK() })
		c.Eventually("the Submit is unanswered", func() bool { return len(p.sent(submit)) > 0 && len(p.sent(status)) > 2 })

		p.transaction(c.Never("a run starts")).FailsWith("cluster", "no-leader", inOutage)
		down.Store(false)
		first()
		x.Is(101)
	}},
	{Name: "L8/an outage ends the check of a chosen id, and says nothing about that id", Once: true, Run: func(c *C) {
		x := c.Row("a")
		var down atomic.Bool
		p := interruptible(c, &down, func(*Message) *Message { return nil })
		chosen := p.with(Transaction(x.Add(1)).With("id", Unique(IDPrefix)))
		c.Script(chosen).OK()

		down.Store(true)
		r := c.Script(chosen).FailsWith("cluster", "no-leader", inOutage).Ran(0)
		c.Check(!regexp.MustCompile("commit|roll").MatchString(r.Error.Message), "the error claims an outcome: %v", r.Message)
		x.Is(101)
	}},
	{Name: "L8/a debugger neither causes an outage nor hides one", Once: true, Run: func(c *C) {
		app := c.StartApp(Pools{A: c.A.Pool(1), B: c.B.Pool(1), Strict: c.A.Pool(1)}, "CONCORDAT_DEBUG_TIMEOUTS=1")
		p := proxy(c, on{status: first(c, func(request *Message) *Message {
			c.Check(app.Pause() == nil, "the application cannot be paused")
			time.Sleep(6 * time.Second) // paces: the length of the pause is the subject
			c.Check(app.Resume() == nil, "the application cannot be resumed")
			return leaderless(c.ToNode(request))
		})})
		c.PostTo(app, "/run", nil, p.with(Transaction())).OK()

		c.PostTo(app, "/run", nil, proxy(c, on{status: dropped}).with(Transaction())).FailsWith("cluster", "no-leader", inOutage)
	}},
	{Name: "L8/a client that reads every Status too late reports no outage", Once: true, Run: func(c *C) {
		p := proxy(c, on{status: func(_ int, request *Message) *Message {
			response := c.ToNode(request)
			time.Sleep(1200 * time.Millisecond) // paces: longer than a search, as for a client that is short of CPU time
			return response
		}})
		p.transaction().OK().Ran(1)
	}},
	{Name: "L8/an election fails no transaction", Once: true, Run: func(c *C) {
		x := c.Row("a")
		p := proxy(c, on{status: func(n int, request *Message) *Message {
			if n <= 5 {
				return leaderless(c.ToNode(request))
			}
			return c.ToNode(request)
		}})
		p.transaction(x.Add(1)).OK()
		x.Is(101)
	}},
}

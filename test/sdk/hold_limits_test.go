package sdk

import (
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// smallReplica returns a process with four threads, and with three connections in its pool "b". Its cases run Alone.
func smallReplica(c *C) *App {
	pools := c.Pools
	pools.B.Size = 3
	return c.Peer(pools, "THREADS=4")
}

// The cases that stop a peer are last, so that it starts only once.
var limitCases = []Case{
	{Name: "H7/holds leave a connection for ordinary requests", Once: true, Alone: true, Run: func(c *C) {
		service := smallReplica(c)
		hold := func() (*Run, Result) {
			run := c.NewHoldingRun().With(Timeout, time.Second)
			run.App = service
			return run, run.Call(Try(c.Row("b").Add(1)))
		}
		c.PostTo(service, "/run", nil, c.Row("b").Read()).OK() // a first connection may take longer than the lock timeout

		first, r := hold()
		r.OK("ok")
		second, r := hold()
		r.OK("ok")
		_, r = hold()
		r.Answers(409, exhausted)
		c.Check(strings.Contains(r.Parameter("reason"), "max holds"), "the reason does not name the limit: %v", r.Message)
		c.PostTo(service, "/run", nil, c.Row("b").Read()).OK("100")

		first.End("drop").OK()
		third, r := hold()
		r.OK("ok")
		second.End("drop").OK()
		third.End("drop").OK()
	}},
	{Name: "H7/12 clients on one row do not keep its holder out of 4 threads", Once: true, Alone: true, Run: func(c *C) {
		for _, holding := range []bool{true, false} {
			crowdAroundHold(c, holding)
		}
	}},
	{Name: "H7/a sender repeats a request after busy", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		for _, transaction := range []func(...Step) Result{c.Holding, c.Transaction} {
			var tries atomic.Int64
			service := c.Listen(func(request *Message) *Message {
				if tries.Add(1) <= 5 {
					return Reply(http.StatusTooManyRequests, "busy")
				}
				return c.Forward(request)
			})
			transaction(Call(service, x.Add(1))).OK()
		}
		x.Is(102)
	}},
	{Name: "H7/a service that stays busy is a conflict, after pauses", Once: true, Run: func(c *C) {
		service, requests := recording(c, func(*Message) *Message { return Reply(http.StatusTooManyRequests, "busy") })
		c.Script(Holding(Call(service)).With("timeout", *Short).With("max_retries", 0)).Fails("conflict")
		c.Check(len(requests()) <= 10+int(*Short/2/(25*time.Millisecond)), "%d requests", len(requests()))
	}},
	{Name: "H6/a failure of the run ends the hold", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewHoldingRun()
		run.Call(x.Add(1)).OK()
		wantNoHold(run.Call(Op("set_rollback_only")).Answers(500, "failed rollback-only"))
		x.Unlocked()
		run.Call(c.Never("the handler runs")).Answers(409, lostHold)
	}},
	{Name: "H6/a hold ends at the timeout of its first call", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewHoldingRun()
		run.With(*Short, time.Second).Call(x.Add(1)).OK()
		run.With(Timeout, time.Second).Call(x.Add(1))
		x.UnlockedWithin(*Short + *Free)

		r := run.End("prepare")
		c.Check(r.Receipts() == lostHold, "want %q, got %v", lostHold, r.Message)
	}},
	{Name: "H6/a transaction whose holder is killed is retried on another replica", Once: true, Alone: true, Run: func(c *C) {
		x := c.Row("a")
		holder := replica(c)
		call := Call(roundRobin(c, holder, c.App)+"/run", x.Add(1))
		kill := c.InRun(1, c.Then(func() { c.Must(holder.Kill()) }))
		r := c.Script(patientlyHolding(call, kill, call)).OK()
		c.Check(r.Runs > 1, "%v", r.Message)
		x.Is(102)
	}},
	{Name: "H6/a graceful stop takes no new holds, and ends its own", Once: true, Alone: true, Run: func(c *C) {
		x := c.Row("a")
		probe := c.Row("a")
		holder := smallReplica(c)
		takesNoHold := func() bool {
			run := c.NewHoldingRun()
			r, err := holder.Post(c.Context(), "/run", run.Header(), probe.Read())
			run.Release()
			return err != nil || r.Receipts() == "busy" || r.Status == http.StatusServiceUnavailable
		}
		stop := c.Then(func() {
			c.Go(func() { _ = holder.Stop(4 * Timeout) }) // the exit status differs between languages
			Linger()
			eventually.Within(c, *Free, "the service takes no new hold", takesNoHold)
		})

		// If the holder has closed its port, a retry commits on the other replica.
		call := Call(roundRobin(c, holder, c.App)+"/run", x.Add(1))
		c.Script(patient(call, c.InRun(1, stop), call).With("hold", true)).OK()
		x.Is(102)
		eventually.Within(c, *Free, "the service has stopped", func() bool { return !holder.Running() })
	}},
}

// crowdAroundHold lets eleven clients wait for a row that a twelfth holds. If they took all threads, the holder's next
// call could enter only after one of them had timed out. No client may retry, so that would fail the case.
func crowdAroundHold(c *C, crowdHolds bool) {
	const crowd = 11
	x := c.Row("a")
	service := smallReplica(c)
	once := func(transaction Step) { c.Script(transaction.With("max_retries", 0)).OK() }
	once(Holding(service.Call(x.Add(0)), service.Call(x.Add(0)))) // loads the service's code

	var arrivals sync.WaitGroup
	arrivals.Add(crowd)
	client := func(int) {
		arrived := sync.OnceFunc(arrivals.Done)
		defer arrived()
		url := c.Listen(func(request *Message) *Message { arrived(); return c.ForwardTo(service, request) }) + "/run"
		if crowdHolds {
			once(Holding(Call(url, x.Add(1)), Call(url, x.Add(1))))
		} else {
			once(Transaction(Call(url, x.Add(2))))
		}
	}

	locked := c.Event("the row is locked")
	wait := c.Go(func() { locked.Wait(); Concurrently(crowd, client) })
	once(Holding(service.Call(x.Add(1)), c.Then(func() { locked.Set(); arrivals.Wait(); Linger() }), service.Call(x.Add(1))))
	wait()
	x.Is(100 + 2*(crowd+1))
}

// lostHoldLimit is how soon the locks of a lost hold must be free after its run has ended: 2 s with -free 1s.
func lostHoldLimit() time.Duration { return *Free + time.Second }

// In these cases no end= reaches the hold, and its timeout is too long to free its locks. TestLocksAreFreed runs them too.
var lostHoldCases = []Case{
	{Name: "H8/the first response is lost, and the run commits", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		c.Holding(x.Add(1), Try(unanswered(c, y.Add(1)))).OK("other")
		freed(c, lostHoldLimit(), y)
		x.Is(101)
	}},
	{Name: "H8/the first response is lost, and the run fails", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		c.Holding(unanswered(c, x.Add(1), forUpdate(y))).Fails("other")
		freed(c, lostHoldLimit(), x, y)
	}},
	{Name: "H8/the first response is lost, and there is nothing to submit", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		c.Holding(Try(unanswered(c, independent, x.Add(1)))).OK("other")
		freed(c, lostHoldLimit(), x)
	}},
	{Name: "H8/a proxy repeats the first call", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		var once sync.Once
		proxy := c.Listen(func(request *Message) *Message {
			once.Do(func() { c.Forward(request) })
			return c.Forward(request)
		})
		c.Holding(c.Then(func() { freed(c, lostHoldLimit(), x) }), Call(proxy, x.Add(1)), Call(proxy, x.Add(1))).OK()
		x.Is(102)
	}},
	{Name: "H8/the holder leaves the balancer and lives on", Once: true, Alone: true, Run: func(c *C) {
		x := c.Row("a")
		balancer := c.Listen(func(request *Message) *Message {
			if request.Parameter("hold") != "" {
				return elsewhere()
			}
			return c.Forward(request)
		})
		run := patientlyHolding(Call(balancer, x.Add(1)), Call(balancer, x.Add(1)))
		c.Script(run.With("max_retries", 0)).Fails("conflict")
		freed(c, lostHoldLimit(), x)
	}},
}

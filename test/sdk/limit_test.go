package sdk

import (
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

const exhausted = "failed conflict exhausted"

const (
	minLimit = 4
	// A first run waits for half of its timeout, so with this one it gives up before the limit grows, which takes 2 s.
	impatient = 1800 * time.Millisecond
)

// crowd is a transaction name with a client of its own, and minLimit runs that stay in progress until leave is called.
type crowd struct {
	*nodeProxy
	name  string
	leave func()
}

// newCrowd starts the runs. They execute steps while they are waiting.
func newCrowd(c *C, handlers on, steps ...Step) *crowd {
	k := &crowd{nodeProxy: proxy(c, handlers), name: Unique("crowded")}
	k.transaction().OK() // a slow first Status would count as an outage

	var arrived atomic.Int64
	mayLeave := c.Event("the runs may end")
	member := k.named(c.Ask(func(int, Report) []Step { arrived.Add(1); return steps }), c.Then(mayLeave.Wait))
	left := c.Go(func() { Concurrently(minLimit, func(int) { c.Script(member).OK() }) })
	k.leave = func() { mayLeave.Set(); left() }

	c.Eventually("the runs have begun", func() bool { return arrived.Load() == minLimit })
	return k
}

func (k *crowd) named(steps ...Step) Step { return k.with(Transaction(steps...)).With("name", k.name) }

func (k *crowd) impatient(steps ...Step) Step { return k.named(steps...).With("timeout", impatient) }

// fail lets one more run fail with a service's response. After an exhaustion, the crowd then fills the limit.
func (k *crowd) fail(receipts string) {
	k.c.Script(k.named(k.c.Replies(409, receipts)).With("max_retries", 0)).Fails("conflict")
}

var concurrencyLimitCases = []Case{
	{Name: "L18/exhaustion crosses services, and is retried", Once: true, Run: func(c *C) {
		c.Serve(Try(c.Replies(409, exhausted))).Answers(409, exhausted)
		c.Transaction(c.InRun(1, c.Call(c.Replies(409, exhausted)))).OK().Ran(2)
	}},
	{Name: "L18/other conflicts start no limit, whatever their text", Once: true, Run: func(c *C) {
		k := newCrowd(c, nil)
		defer k.leave()
		k.fail(lockTimedOut + ";reason=exhausted: the pool had no free connection")
		c.Script(k.impatient()).OK()
	}},
	{Name: "L18/the excess of a name is rejected without running, and with one warning", Once: true, Run: func(c *C) {
		k := newCrowd(c, nil)
		k.fail(exhausted + ";participant=shop;reason=no free widget")

		id := Unique(IDPrefix)
		rejected := c.Go(func() { c.Script(k.impatient()).Fails("overloaded", "no free widget", "shop").Ran(0) })
		c.Script(k.named().With("deadline", impatient).With("id", id)).Fails("overloaded").Ran(0)
		rejected()
		c.Script(k.impatient().With("name", "another")).OK()
		k.leave()
		c.Script(k.named().With("id", id)).OK()

		var warnings []string
		c.Eventually("the warning is logged", func() bool {
			log, err := os.ReadFile(c.App.Log)
			c.Must(err)
			warnings = strings.Split(string(log), "limiting the concurrency of the transaction "+k.name+" to 4 ")[1:]
			return len(warnings) > 0
		})
		line, _, _ := strings.Cut(warnings[0], "\n")
		c.Check(len(warnings) == 1 && strings.Contains(line, "no free widget"), "%d warnings, the first ends with %q", len(warnings), line)
	}},
	{Name: "L18/a retry that is not admitted reports its last failure", Once: true, Run: func(c *C) {
		k := newCrowd(c, nil)
		defer k.leave()
		fails := k.named(c.Replies(409, exhausted+";reason=no free widget"))
		c.Script(fails.With("deadline", 2*impatient)).Fails("conflict", "no free widget", "concurrency limit").Ran(1)
		c.Check(k.lastReport(report).Rejections == nil, "the retry counts as a rejection")
	}},
	{Name: "L18/a retry waits for longer than a first run", Once: true, Run: func(c *C) {
		k := newCrowd(c, nil)
		defer k.leave()
		c.Script(k.impatient(c.InRun(1, c.Replies(409, exhausted)))).OK().Ran(2)
	}},
	{Name: "L18/a deadline beyond the default lengthens a first run's wait", Once: true, Run: func(c *C) {
		k := newCrowd(c, nil)
		defer k.leave()
		k.fail(exhausted)
		c.Script(k.impatient().With("deadline", time.Minute)).OK().Ran(1)
	}},
	{Name: "L18/a transaction inside another one does not wait", Once: true, BothRoles: true, Run: func(c *C) {
		for _, inside := range []func(...Step) Step{Outside, AfterCommit} {
			k := newCrowd(c, nil)
			k.fail(exhausted)
			x := c.Row("a")
			ran := c.Event("the inner transaction has run")
			c.Request(x.Add(1), inside(k.impatient(), c.Then(ran.Set))).OK()
			ran.Wait()
			x.Is(101)
			k.leave()
		}
	}},
	{Name: "L18/stuck runs do not block a waiting one, which gets its whole timeout", Once: true, Run: func(c *C) {
		k := newCrowd(c, nil)
		defer k.leave()
		k.fail(exhausted)

		spy, sent := c.Spy()
		arrived := time.Now()
		c.Script(k.named(spy).With("deadline", 2*Timeout)).OK()
		extension := time.Since(arrived) + sent(1)[0].Timeout - Timeout
		c.Check(extension > 900*time.Millisecond, "the run expires only %v later than it would have without a wait", extension)
	}},
	{Name: "L18/a waiting caller may hold the connection that the admitted runs need", Once: true, Run: func(c *C) {
		c.UseStrict()
		var k *crowd
		usesConnection := Query("strict", "SELECT 1")
		atTheLimit := c.Ask(func(int, Report) []Step {
			k = newCrowd(c, nil, Outside(usesConnection))
			k.fail(exhausted)
			return []Step{k.named()}
		})
		c.Script(Outside(Op("connection", usesConnection, atTheLimit).With("db", "strict"))).OK().Ran(1)
		k.leave()
	}},
	{Name: "L18/an admitted run commits or rolls back at the limit, and may have an unknown outcome", Once: true, Run: func(c *C) {
		for want, answer := range map[string]Handler{
			"ok":    c.ToNode,
			"other": c.ToNode,
			"unknown-outcome": func(request *Message) *Message {
				c.ToNode(request)
				return &Message{Status: 500}
			},
		} {
			always := func(_ int, request *Message) *Message { return answer(request) }
			k := newCrowd(c, on{submit: always, release: always})
			x := c.Row("a")
			steps := []Step{c.Call(x.Add(1)), c.Then(func() { k.fail(exhausted) })}
			balance := int64(101)
			if want == "other" {
				steps, balance = append(steps, Fail(500)), 100
			}

			r := c.Script(k.named(steps...))
			c.Check(verdict(r.Response) == want, "want %s, got %v", want, r.Message)
			x.Unlocked()
			x.Is(balance)
			k.leave()
		}
	}},
	{Name: "L18/an overloaded cluster is not asked again at once", Once: true, Run: func(c *C) {
		rejected := sync.OnceValue(time.Now)
		p := proxy(c, on{submit: func(n int, request *Message) *Message {
			pause := time.Since(rejected())
			if n == 1 {
				return nodeError(429, "OVERLOADED", "RESEND")
			}
			c.Check(pause > 400*time.Millisecond, "the Submit was resent after %v", pause)
			return c.ToNode(request)
		}})
		x := c.Row("a")
		p.transaction(x.Add(1)).OK()
		x.Is(101)
	}},
}

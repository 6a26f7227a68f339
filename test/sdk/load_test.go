package sdk

import (
	"context"
	"flag"
	"fmt"
	"sync/atomic"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

var requests = flag.Int("requests", 100, "the number of requests after which no connection may be missing")

// patient returns a transaction with a deadline that is long enough for contention on a busy machine.
func patient(steps ...Step) Step { return Transaction(steps...).With("deadline", 100*time.Second) }

var loadCases = []Case{
	{Name: "load/100 concurrent requests never see each other's uncommitted data", Layer: AdapterRule, Alone: true, Run: func(c *C) {
		const n = 50
		rows := make([]*Row, n)
		runs := make([]*Run, n)
		for i := range n {
			rows[i] = c.Row("a")
			runs[i] = c.NewRun()
		}
		Concurrently(2*n, func(i int) {
			own, other := rows[i/2], rows[(i/2+1)%n]
			if i%2 == 0 {
				runs[i/2].Call(own.Add(1), other.Read(), Sleep(5*time.Millisecond), own.Read(), other.Read(), Fail(500)).Yields("100", "101", "100")
			} else {
				c.Script(own.Read(), other.Read(), Sleep(5*time.Millisecond), own.Read()).OK("100", "100", "100")
			}
		})
		for _, run := range runs {
			run.Ended = true // nothing is prepared
		}
	}},
	{Name: "load/no connection is missing after failures and cancellations", Alone: true, Run: func(c *C) {
		const clients = 8
		Concurrently(clients, func(client int) {
			x, y := c.Rows()
			var cancel atomic.Pointer[context.CancelFunc]
			disconnect := c.Ask(func(int, Report) []Step { (*cancel.Load())(); return nil })
			scripts := [][]Step{
				{x.Add(1), y.Add(1), Fail(500)},
				{x.Read(), y.Read()},
				{Begin("a", x.Add(1), x.Insert(1))},
				{x.Add(1), Query("b", y.Select(), Fail(500))},
				{Begin("a", x.Add(1), Op("panic"))},
				{Begin("a", x.Add(1), disconnect, x.Add(1), Fail(500))},
				{x.Add(1), Query("a", x.Select(), disconnect), y.Add(1), Fail(500)},
			}
			for i := client; i < *requests; i += clients {
				ctx, cancelThis := context.WithCancel(c.T.Context()) // -requests can take longer than a case may
				cancel.Store(&cancelThis)
				if steps := scripts[i%len(scripts)]; i/len(scripts)%2 == 0 {
					_, _ = c.App.Post(ctx, "/run", nil, Transaction(steps...))
				} else {
					_, _ = c.App.Post(ctx, "/run", c.UnregisteredRun().Header(), steps...)
				}
				cancelThis()
			}
		})
		c.Ctx = c.T.Context()
		poolsAreFull(c)
		// A connection that the pool counts as free must also be free of a transaction.
		all := c.Event("every connection is in use")
		var arrived atomic.Int64
		meet := c.Then(func() {
			if arrived.Add(1) == poolSize {
				all.Set()
			}
			all.Wait()
		})
		Concurrently(poolSize, func(int) {
			x := c.Row("a")
			c.Script(Begin("a", x.Add(1), meet)).OK()
			x.Is(101)
		})
	}},
	{Name: "load/callers that lock two databases in opposite order all commit", Layer: DatabaseRule, Run: func(c *C) {
		const callers = 4
		x, y := c.Rows()
		orders := [][]Step{{x.Add(1), y.Add(1)}, {y.Add(1), x.Add(1)}, {c.Call(x.Add(1)), c.Call(y.Add(1))}, {c.Call(y.Add(1)), c.Call(x.Add(1))}}
		// The first runs all hold one lock before any asks for the second.
		met := c.Event("two callers hold a lock")
		arrived := new(atomic.Int64)
		meet := c.Then(func() {
			if arrived.Add(1) == 2 {
				met.Set()
			}
			met.Wait()
		})
		Concurrently(callers, func(i int) { c.Script(patient(orders[i][0], meet, orders[i][1])).OK() })
		x.Is(100 + callers)
		y.Is(100 + callers)
	}},
	{Name: "load/more callers than connections all commit", Once: true, Alone: true, Run: func(c *C) {
		Concurrently(2*poolSize+8, func(i int) {
			x, y := c.Rows()
			steps := []Step{x.Add(1), y.Add(1)}
			c.Script(patient(steps[i%2], Sleep(50*time.Millisecond), steps[1-i%2])).OK()
			x.Is(101)
			y.Is(101)
		})
	}},
	{Name: "load/serializable increments are not lost", Layer: DatabaseRule, Run: func(c *C) {
		table := Unique("counter")
		c.A.Define(c, "CREATE TABLE "+table+" (id int PRIMARY KEY, n int)", "INSERT INTO "+table+" VALUES (1, 0)")
		increment := c.Ask(func(_ int, soFar Report) []Step {
			return []Step{Exec("a", fmt.Sprintf("UPDATE %s SET n = %s + 1 WHERE id = 1", table, soFar.Last()))}
		})
		Concurrently(3, func(int) {
			c.Script(patient(serializable("a", Query("a", "SELECT n FROM "+table+" WHERE id = 1"), increment))).OK()
		})
		c.Check(c.A.Column(c, "SELECT n FROM "+table)[0] == "3", "an increment is lost")
	}},
	{Name: "load/a schema change beside transactions loses nothing", Layer: DatabaseRule, Run: func(c *C) {
		table := Unique("orders")
		y := c.Row("b")
		c.A.Define(c, "CREATE TABLE "+table+" (id int PRIMARY KEY, n int)", "INSERT INTO "+table+" VALUES (1, 100)")
		work := patient(c.Call(Exec("a", "UPDATE "+table+" SET n = n + 1 WHERE id = 1")), y.Add(1))
		c.Script(work).OK()
		Concurrently(3, func(i int) {
			if i == 1 {
				c.A.Do(c, "ALTER TABLE "+table+" ADD COLUMN note text")
			}
			c.Script(work).OK()
		})
		y.Is(104)
		c.Check(c.A.Column(c, "SELECT n FROM "+table)[0] == "104", "the sums differ")
	}},
}

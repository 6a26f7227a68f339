package sdk

import (
	"fmt"
	"net/http"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// declining returns a call that runs steps and then answers 404, which gRPC can also express. Its route does not
// discard declined writes.
func declining(c *C, steps ...Step) Step {
	return Try(Call(c.App.URL+"/default", append(steps, Fail(404))...))
}

// wantOmitted asserts that the caller saw the declined call's error, and that its transaction then failed without a retry.
func wantOmitted(r Result) {
	r.C.Helper()
	r.FailsWith("rollback-only", "write-before-decline", "discard").Yields("other").Ran(1)
}

var declinedCases = []Case{
	{Name: "L19/a run cannot commit without a write that a handler committed before it declined", Run: func(c *C) {
		x, y := c.Rows()
		for _, steps := range [][]Step{
			{y.Add(1)},
			{y.Exec(1)},
			{Begin("b", y.Add(1))},
			{Begin("b", y.Add(1), rolledBack("b", y.Add(1)))},
			{y.Add(1), rolledBack("b", y.Add(1))},
			{y.Add(1), Try(y.Insert(1))},
		} {
			wantOmitted(c.Transaction(x.Add(1), declining(c, steps...)))
			x.Unlocked()
		}
		wantOmitted(c.Holding(c.Call(y.Add(1)), declining(c, y.Add(1))))
	}},
	{Name: "L19/a handler may decline if it has committed no write", Run: func(c *C) {
		x, y, absent := c.Row("a"), c.Row("b"), c.AbsentRow("b")
		harmless := [][]Step{
			{y.Read()},
			{Begin("b", y.Read())},
			{forUpdate(y)},
			{absent.Exec(1)},
			{Begin("b", y.Read().With("lock", true), absent.Exec(1))},
			{Try(y.Insert(1))},
			{rolledBack("b", y.Add(1)), y.Read()},
			{Begin("b", y.Read(), rolledBack("b", y.Add(1)))},
			{Query("b", "SELECT balance FROM (SELECT sum(balance) AS balance FROM accounts WHERE id < 0 GROUP BY balance) AS sums")},
		}
		for _, steps := range harmless {
			c.Transaction(x.Add(1), declining(c, steps...)).OK("other")
		}
		x.Is(100 + int64(len(harmless)))

		c.Holding(c.Call(y.Add(1)), declining(c, y.Read())).OK("other") // the write belongs to an earlier call
		y.Is(101)
	}},
	{Name: "L19/PostgreSQL tells whether a function or a statement with a result has written", Layer: DatabaseRule, On: []Engine{Postgres}, Run: func(c *C) {
		y, absent := c.Row("b"), c.AbsentRow("b")
		function := Unique("credit")
		c.B.Define(c, "CREATE FUNCTION "+function+"(account bigint) RETURNS int LANGUAGE sql AS 'UPDATE accounts SET balance = balance + 1 WHERE id = account; SELECT 1'")
		calling := func(r *Row) Step { return Query("b", fmt.Sprintf("SELECT %s(%d)", function, r.ID)) }
		returning := func(r *Row) Step {
			return Query("b", "WITH changed AS ("+r.Update(1)+" RETURNING balance) SELECT balance FROM changed")
		}

		for _, write := range []func(*Row) Step{calling, returning} {
			wantOmitted(c.Transaction(declining(c, Begin("b", write(y)))))
			c.Transaction(declining(c, Begin("b", write(absent)))).OK("other")
			c.Transaction(declining(c, Begin("b", calling(absent)), rolledBack("b", write(y)))).OK("other")
		}
		c.Holding(c.Call(y.Add(1)), declining(c, Begin("b", calling(absent)))).OK("other")
		y.Is(101)
	}},
	{Name: "L19/a caller that fails after a declined write gets its own error", Layer: ProtocolRule, Run: func(c *C) {
		c.Transaction(declining(c, c.Row("b").Add(1)), Fail(409)).Fails("other", "failed on purpose")
	}},
	{Name: "L19/a route may declare that its declined writes are discarded", Layer: AdapterRule, Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(x.Add(1), Try(c.Call(y.Add(1), Fail(404)))).OK("other")
		x.Is(101)
	}},
	{Name: "L19/a 5xx status is not a decline", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		c.Transaction(x.Add(1), Try(Call(c.App.URL+"/default", y.Add(1), Fail(500)))).OK("other")
		x.Is(101)
	}},
	{Name: "L19/the writes of a declining handler's own calls count", Layer: ProtocolRule, Run: func(c *C) {
		y := c.Row("b")
		wantOmitted(c.Transaction(declining(c, c.Call(y.Add(1)))))
		y.Unlocked()
		c.Transaction(declining(c, c.Call(y.Read()))).OK("other")
	}},
	{Name: "L19/a service passes on a declined write, whatever it answers and declares", Layer: ProtocolRule, Run: func(c *C) {
		declined := declining(c, c.Row("b").Add(1))
		wantOmitted(c.Transaction(c.Call(c.Call(declined))))
		wantOmitted(c.Transaction(Try(c.Call(declined, Fail(404)))))
		wantOmitted(c.Transaction(Try(c.Call(declined, Fail(500)))))
		c.Transaction(c.Call(declined), Fail(409)).Fails("other", "failed on purpose")
	}},
	{Name: "L19/a write counts as declined if its redirect ends in a 4xx status", Layer: AdapterRule, Run: func(c *C) {
		redirectedTo := func(status int, receipts string, steps ...Step) Step {
			service := c.Listen(func(request *Message) *Message {
				if request.Path == "/orders/7" {
					return Reply(status, receipts)
				}
				response := c.Forward(request)
				response.Status = http.StatusSeeOther
				response.Header.Set("Location", "/orders/7")
				return response
			})
			return Try(Call(service+"/orders", steps...))
		}

		x, y := c.Rows()
		lost := redirectedTo(404, "none", y.Add(1))
		for _, call := range []Step{lost, c.Call(lost)} {
			c.Transaction(x.Add(1), call).FailsWith("rollback-only", "write-before-decline", "/orders/7", "404 after a redirect").Yields("other").Ran(1)
			x.Unlocked()
			y.Unlocked()
		}
		c.Transaction(lost, Fail(409)).Fails("other", "failed on purpose")
		y.Unlocked()
		r := c.Transaction(c.InRun(1, redirectedTo(409, "failed conflict", y.Add(1)))).OK()
		c.Check(r.Runs > 1, "the conflict was not retried: %v", r.Message)
		y.Unlocked()

		c.Transaction(x.Add(1), redirectedTo(404, "none", y.Read())).OK("other")
		c.Transaction(x.Add(1), redirectedTo(500, "none", y.Add(1))).OK("other")
		x.Is(102)
	}},
	{Name: "L19/the error names the declined call", Layer: ProtocolRule, Run: func(c *C) {
		c.Transaction(c.Call(declining(c, c.Row("b").Add(1)))).Fails("rollback-only", "/default", "404")
	}},
	{Name: "L19/the parameters are the same in every library", Layer: ProtocolRule, Run: func(c *C) {
		r := c.NewRun().Post("/default", c.Row("b").Add(1), Fail(404)).Answers(404, "none")
		c.Check(r.HasParameter("discarded"), "%v", r.Message)
		c.Transaction(Try(c.Replies(404, "none;discarded"))).FailsWith("rollback-only", "write-before-decline")

		omitted := c.Replies(200, "none;omitted=POST /a%3Bb%2C%25: 402")
		c.Transaction(omitted).Fails("rollback-only", "(POST /a;b,%: 402)")
		r = c.Serve(omitted).Answers(200, "none")
		c.Check(r.Parameter("omitted") == "POST /a%3Bb%2C%25: 402", "%v", r.Message)
	}},
}

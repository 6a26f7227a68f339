package sdk

import (
	"context"
	"strings"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// endSession returns steps that find the session of the branch in pool "a", and a function that then ends it.
func endSession(c *C) (identify []Step, end func()) {
	id := make(chan string, 1)
	identify = []Step{
		Query("a", c.Dialect("SELECT concat(pg_backend_pid())", "SELECT CAST(CONNECTION_ID() AS CHAR)")),
		c.Ask(func(_ int, soFar Report) []Step { id <- soFar.Last(); return nil }),
	}
	return identify, func() {
		session := <-id
		c.A.Do(c, c.Dialect("SELECT pg_terminate_backend("+session+")", "KILL "+session))
	}
}

var ticketCases = []Case{
	{Name: "H3/a later call that fails, panics or loses its response leaves nothing", Run: func(c *C) {
		x, y := c.Rows()
		for i, failing := range []Step{
			c.Call(x.Add(10), y.Add(10), Fail(500)),
			c.Call(x.Add(10), x.Insert(0)),
			c.Call(Begin("a", x.Add(10), Op("panic"))),
			lostResponse(c, c.App, x.Add(10), y.Add(10)),
		} {
			// The next call must undo the first failure, and the prepare the second.
			want := int64(102 + 2*i)
			c.Holding(c.Call(x.Add(1)), Try(failing), c.Call(x.Add(1), x.Read()), Try(failing)).OK(text(want), "other").Ran(1)
			x.Is(want)
		}
	}},
	{Name: "H3/a first call may be repeated after it has failed", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		c.Holding(Try(c.Call(x.Add(10), Fail(503))), c.Call(x.Add(1))).OK("other").Ran(1)
		x.Is(101)
	}},
	{Name: "H3/a failed call keeps the locks of an earlier call that changed nothing", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		keepsLock := func(route string, lock Step) {
			run := c.NewHoldingRun()
			run.Post(route, lock).OK()
			for _, failure := range []Step{Fail(500), y.Insert(0)} {
				run.Post(route, Begin("a", y.Add(1)), failure).Fails("other")
				run.Post(route, y.Read()).OK("100")
				c.Check(x.Locked(), "%s: the lock of the first call is gone", route)
			}
			run.End("drop").OK()
			x.Unlocked()
		}

		keepsLock("/run", forUpdate(x))
		if !c.Engine.IsPostgres() {
			keepsLock("/serializable", x.Read())
		}
	}},
	{Name: "H3/a failed call keeps the snapshot of an earlier call that only read", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		y := c.Row("a")
		run := c.NewHoldingRun()
		run.Post("/repeatable-read", x.Read()).OK("100")
		c.A.Do(c, x.Update(1))
		x.Is(101)

		run.Post("/repeatable-read", Begin("a", y.Add(1)), Fail(500)).Fails("other")
		run.Post("/repeatable-read", y.Read(), x.Read()).OK("100", "100")
		run.End("drop").OK()
	}},
	{Name: "H3/a write fails after a locking read that is rolled back", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		x := c.Row("a")
		released := rolledBack("a", x.Read().With("lock", true))
		c.Holding(c.Call(released), c.Call(x.Add(1))).FailsWith("rollback-only", "lock-released")
		c.Holding(c.Call(released), c.Call(credit(x, 1))).FailsWith("rollback-only", "lock-released")

		// Both remedies work, and the caller relies on no lock of a failed call.
		c.Holding(c.Call(forUpdate(x)), c.Call(x.Add(1))).OK()
		c.Holding(Call(c.App.URL+"/repeatable-read", released), c.Call(x.Add(1))).OK()
		c.Holding(c.Call(x.Read()), Try(c.Call(released, Fail(422))), c.Call(x.Add(1))).OK()
		x.Is(103)
	}},
	{Name: "H3/a call that a proxy repeats counts once", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		newer := c.Listen(func(request *Message) *Message { c.Forward(request); return c.Forward(request) })
		older := c.Listen(func(request *Message) *Message { defer c.Forward(request); return c.Forward(request) })

		c.Holding(c.Call(x.Add(1)), Call(newer, x.Add(1))).OK().Ran(1)
		x.Is(102)

		// The copy has undone the step that the caller knows, so only a retry can commit.
		r := c.Holding(c.Call(x.Add(1)), c.InRun(1, Call(older, x.Add(10)))).OK()
		c.Check(r.Runs > 1, "%v", r.Message)
		x.Is(103)
	}},
	{Name: "H3/a replayed call cannot undo later calls without notice", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		service, requests := recording(c, c.Forward)
		replay := c.Then(func() { c.Forward(requests()[0]) })
		c.Script(Holding(c.Call(x.Add(1)), Call(service, x.Add(2)), c.Call(x.Add(4)), replay).With("max_retries", 0)).Fails("conflict")
	}},
	{Name: "H3/an unknown step, or that of another run, never begins a branch", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewHoldingRun()
		never := c.Never("the handler runs")
		ticket := run.Call(x.Add(1)).OK().Parameter("hold")
		holder, _, _ := strings.Cut(ticket, ".")

		thief := c.NewHoldingRun()
		for _, stolen := range []string{ticket, holder + "." + foreignStep} {
			thief.Tickets[ServiceName] = stolen
			thief.Call(never).Answers(409, lostHold)
			c.Check(thief.End("prepare").Receipts() == lostHold, "another run has prepared the hold")
			thief.End("drop")
		}

		run.End("prepare").OK()
		run.Tickets[ServiceName] = ticket
		run.Call(never).Answers(409, lostHold)
		run.End("drop") // after the prepare, only the log may end the branch
		run.Commit(1)
		x.Is(101)
	}},
	{Name: "H3/a step that the run's own hold has not issued prepares nothing", Once: true, Run: func(c *C) {
		run := c.NewHoldingRun()
		holder, _, _ := strings.Cut(run.Call(c.Row("a").Add(1)).OK().Parameter("hold"), ".")
		run.Tickets[ServiceName] = holder + "." + foreignStep
		run.Call(c.Never("the handler runs")).Answers(409, lostHold)
		c.Check(run.End("prepare").Receipts() == lostHold, "the hold is prepared")
		run.Release()
	}},
	{Name: "H3/a lost connection is a conflict", Layer: DatabaseRule, On: withSessions, Run: func(c *C) {
		x := c.Row("a")
		for _, next := range []func(*Run) Result{
			func(run *Run) Result { return run.Call(Try(x.Add(2)), Try(x.Add(4))) },
			func(run *Run) Result { return run.End("prepare") },
		} {
			run := c.NewHoldingRun()
			identify, end := endSession(c)
			run.Call(append(identify, x.Add(1))...).OK()
			end()
			x.Unlocked()

			r := next(run) // the hold may have noticed the loss before this request
			c.Check(r.Receipts() == connectionLost || r.Receipts() == lostHold, "want a conflict, got %v", r.Message)
		}
	}},
	{Name: "H3/a call that is cancelled during a statement leaves nothing", Layer: DatabaseRule, Run: func(c *C) {
		x, busy := c.Row("a"), c.Row("a")
		_, release := busy.Hold()
		impatient := c.Listen(func(request *Message) *Message {
			ctx, cancel := context.WithCancel(c.Context())
			c.Go(func() { defer cancel(); _, _ = Send(ctx, PlainClient, c.App.URL, request) })
			c.Eventually("the statement waits, or has timed out", func() bool { return busy.IsAwaited(1) || ctx.Err() != nil })
			cancel()
			Linger()
			release()
			return Reply(504)
		})

		// A driver may close the connection to interrupt the statement. Then a retry commits.
		cancelled := c.InRun(1, Try(Call(impatient+"/run", x.Add(10), busy.Exec(1))))
		c.Holding(c.Call(x.Add(1)), cancelled, c.Call(x.Add(1))).OK()
		x.Is(102)
	}},
	{Name: "H3/only the callbacks of the calls that count run, in order", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		first := c.Event("the first callback has run")
		last := c.Event("the last callback has run")
		c.Holding(
			c.Call(x.Add(1), AfterCommit(c.Then(func() { x.Is(102); first.Set() }))),
			Try(lostResponse(c, c.App, x.Add(10), AfterCommit(c.Never("the callback of a lost call runs")))),
			c.Call(x.Add(1), AfterCommit(c.Then(func() { c.Check(first.IsSet(), "wrong order"); last.Set() }))),
		).OK()
		last.Wait()
	}},
	{Name: "H3/a later call cannot have a stricter isolation level", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		for _, stricter := range []Step{Call(c.App.URL+"/serializable", Try(x.Add(1))), c.Call(Try(serializable("a", x.Add(1))))} {
			c.Holding(c.Call(x.Read()), stricter).Fails("rollback-only", "isolation")
		}
	}},
	{Name: "H3/local transactions of a later call keep their meaning", Layer: AdapterRule, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		reader := rolledBack("a", y.Read(), separate(Begin("a", x.Add(4))))
		c.Holding(c.Call(x.Add(1)), c.Call(rolledBack("a", x.Add(10)), Try(x.Insert(0)), x.Add(2)), c.Call(reader, reader)).OK()
		x.Is(111)

		writer := rolledBack("a", credit(y, 1), Try(separate(Begin("a", x.Add(1)))))
		c.Holding(c.Call(x.Add(1)), c.Call(writer)).FailsWith("rollback-only", "transactions-overlap")
	}},
	{Name: "H3/a call that does not count leaves nothing in the services that it called", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		other := stock(c)
		nested := c.Call(x.Add(10))
		for i, failing := range []Step{other.Call(y.Add(10), nested, Fail(500)), lostResponse(c, other, y.Add(10), nested)} {
			// The nested call first continues a hold, and then begins one.
			c.Holding(c.Call(x.Add(1)), other.Call(y.Add(1)), Try(failing)).OK("other").Ran(1)
			c.Holding(other.Call(y.Add(1)), Try(failing), other.Call(y.Add(1)), c.Then(x.Unlocked)).OK("other").Ran(1)
			x.Is(int64(101 + i))
			y.Is(int64(103 + 3*i))
		}
	}},
}

// ordinaryBetweenCalls sends so many ordinary requests between two calls that some share a thread with the first.
func ordinaryBetweenCalls(c *C, service *App) {
	const requests = 12
	x := c.Row("a")
	y := c.Row("a")
	run := c.NewHoldingRun()
	run.App = service
	run.Call(x.Add(1)).OK()

	for range requests {
		c.PostTo(service, "/run", nil, y.Add(1), Op("active"), x.Read()).OK("false", "100")
	}
	y.Is(100 + requests)

	run.Call(x.Read()).OK("101")
	run.End("drop").OK()
}

var leakCases = []Case{
	{Name: "H3/leaks: a local tenant does not reach the next call", Layer: DatabaseRule, On: onPostgres, Run: func(c *C) {
		for _, set := range []Step{setLocalTenant("b", "alice"), Query("b", "SELECT set_config('app.tenant', 'alice', true)"), Query(*listing, "SELECT log_in('alice')")} {
			pool := set["db"].(string)
			asAlice := c.Call(Begin(pool, set, visibleDocuments(pool)))
			anonymous := c.Call(visibleDocuments(pool))
			c.Holding(asAlice, anonymous, asAlice, anonymous).OK("alice", "nothing", Any, "alice", "nothing")
		}
	}},
	{Name: "H3/leaks: a session's tenant reaches neither the next call nor the pool", Layer: DatabaseRule, On: []Engine{Postgres}, Alone: true, Run: func(c *C) {
		for _, set := range []Step{Exec("b", "SET app.tenant = 'alice'"), Query(*listing, "SELECT choose_customer('alice')")} {
			pool := set["db"].(string)
			x := c.Row(pool)
			visible := visibleDocuments(pool)
			asAlice := c.Call(x.Add(1), Begin(pool, set, visible))

			// The rollback of the failed call must not bring the tenant back.
			c.Holding(asAlice, Try(c.Call(x.Add(1), Fail(500))), c.Call(visible)).OK("alice", "other", "nothing")
			x.Is(101)

			for range poolSize {
				c.Script(visible).OK("nothing")
			}
		}
	}},
	{Name: "H3/leaks: a tenant that a function sets for the session does not reach the next call", Layer: DatabaseRule, On: []Engine{Postgres}, Alone: true, Run: func(c *C) {
		visible := visibleDocuments(*listing)
		asAlice := c.Call(Begin(*listing, Query(*listing, "SELECT choose_customer('alice')"), visible))
		c.Holding(asAlice, c.Call(visible), asAlice, c.Call(visible)).OK("alice", "nothing", Any, "alice", "nothing")
		c.Holding(asAlice).OK("alice")
		for range poolSize {
			c.Script(visible).OK("nothing")
		}
	}},
	{Name: "H3/leaks: a setting with a computed name does not reach the next call", Once: true, On: []Engine{Postgres}, Run: func(c *C) {
		name := Unique("app.tenant")
		set := Query("a", "SELECT set_config(lower('"+name+"'), 'alice', false)")
		get := Query("a", "SELECT concat(current_setting('"+name+"', true))")
		if r := c.Holding(c.Call(set), c.Call(get)); r.Error.Kind != "rollback-only" {
			r.OK("")
		}
	}},
	{Name: "H3/leaks: a role does not reach the next call", Layer: DatabaseRule, On: []Engine{Postgres}, Alone: true, Run: func(c *C) {
		user := Query("b", "SELECT concat(current_user)")
		for _, set := range []string{"SET LOCAL ROLE ", "SET ROLE "} {
			c.Holding(c.Call(Begin("b", Exec("b", set+clerkRole(c.B)), user)), c.Call(user)).OK(clerkRole(c.B), c.B.Name)
		}
	}},
	{Name: "H3/leaks: a user variable reaches neither the next call nor the pool", Layer: DatabaseRule, On: onInnoDB, Alone: true, Run: func(c *C) {
		set := c.Call(Exec("a", "SET @tenant = 'alice'"))
		tenant := Query("a", "SELECT CAST(@tenant AS CHAR)")
		c.Holding(set, c.Call(Try(tenant))).Fails("rollback-only", "session")
		c.Holding(set).OK()
		for range poolSize {
			c.Script(tenant).OK("")
		}
	}},
	{Name: "H3/leaks: a user variable that a routine sets does not reach the next call", Layer: DatabaseRule, On: onInnoDB, Run: func(c *C) {
		logIn := Unique("log_in")
		c.A.Define(c, "CREATE PROCEDURE "+logIn+"() SELECT 'alice' INTO @customer")
		asAlice := Exec("a", "CALL "+logIn+"()")
		customer := Query("a", "SELECT COALESCE(CAST(@customer AS CHAR), 'nobody')")

		c.Holding(c.Call(asAlice, customer), c.Call(customer)).OK("alice", "nobody")
		c.Holding(Try(c.Call(asAlice, Fail(403))), c.Call(customer)).OK("nobody")
	}},
	{Name: "H3/leaks: ordinary requests between two calls take no part", Layer: AdapterRule, Run: func(c *C) { ordinaryBetweenCalls(c, c.App) }},
	{Name: "H3/leaks: nor do they on a server with four threads", Once: true, Alone: true, Run: func(c *C) { ordinaryBetweenCalls(c, smallReplica(c)) }},
	{Name: "H3/leaks: the context of an earlier call cannot reach the hold", Layer: AdapterRule, Run: func(c *C) {
		x, y := c.Row("a"), c.Row("a")
		next, tried := c.Event("the next call runs"), c.Event("the old context was used")
		late := Op("background", c.Then(next.Wait), Try(y.Add(10)), c.Then(tried.Set))
		c.Holding(c.Call(x.Add(1), late), c.Call(x.Add(1), c.Then(func() { next.Set(); tried.Wait() }))).OK()
		x.Is(102)
	}},
}

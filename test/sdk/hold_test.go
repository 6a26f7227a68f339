package sdk

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// The cases of held branches. Most need only the target's own process, which is the service "orders".
var holdCases = slices.Concat(choiceCases, turnCases, ticketCases, leakCases, seekCases, holdEndCases, limitCases, lostHoldCases, depositCases)

const (
	lostHold = "failed conflict lost-hold"

	// No process has issued these.
	foreignHolder = "Holder7890123456"
	foreignStep   = "Step567890123456"
)

// foreignTicket returns a well-formed ticket that no process has issued.
func foreignTicket(name string) string { return name + "@" + foreignHolder + "." + foreignStep }

// replica returns a second process of the service "orders".
func replica(c *C) *App { return c.Peer(c.Pools) }

// stock returns a second service.
func stock(c *C) *App { return c.Peer(c.Pools, "SERVICE_NAME=stock") }

// roundRobin returns the URL of a load balancer. It skips a replica that does not answer.
func roundRobin(c *C, replicas ...*App) string {
	var turn atomic.Int64
	return c.Listen(func(request *Message) *Message {
		first := int(turn.Add(1) - 1)
		for i := range replicas {
			if response := c.ForwardTo(replicas[(first+i)%len(replicas)], request); response != nil {
				return response
			}
		}
		return Reply(http.StatusBadGateway)
	})
}

// recording serves h, and keeps the requests.
func recording(c *C, h Handler) (url string, requests func() []*Message) {
	var mu sync.Mutex
	var all []*Message
	url = c.Listen(func(request *Message) *Message {
		mu.Lock()
		all = append(all, request)
		mu.Unlock()
		return h(request)
	})

	return url, func() []*Message {
		mu.Lock()
		defer mu.Unlock()
		return slices.Clone(all)
	}
}

// lostResponse returns a call whose connection breaks after a process has answered it.
func lostResponse(c *C, app *App, steps ...Step) Step {
	return Call(c.Listen(func(request *Message) *Message { c.ForwardTo(app, request); return nil })+"/run", steps...)
}

func forUpdate(r *Row) Step { return Begin(r.PoolName, r.Read().With("lock", true)) }

// wantHold asserts that a response has a ticket, and whether it is read-only.
func wantHold(r Result, readOnly bool) Result {
	r.C.Helper()
	r.C.Check(r.Parameter("hold") != "" && r.HasParameter("read-only") == readOnly, "want a ticket with read-only %v, got %v", readOnly, r.Message)
	return r
}

// wantNoHold asserts that a response has no ticket.
func wantNoHold(r Result) Result {
	r.C.Helper()
	r.C.Check(!r.HasParameter("hold"), "want no ticket, got %v", r.Message)
	return r
}

var choiceCases = []Case{
	{Name: "H1/later calls read the writes of earlier ones, and all commit together", Run: func(c *C) {
		x := c.Row("a")
		order := c.AbsentRow("b")
		invisible := c.Then(func() { order.Is(Absent) })
		c.Holding(x.Add(1), c.Call(order.Insert(5)), c.Call(Begin("b", order.Add(2))), c.Call(order.Read()), invisible).OK("7").Ran(1)
		x.Is(101)
		order.Is(7)
	}},
	{Name: "H1/a failed function leaves nothing of any call", Layer: DatabaseRule, Run: func(c *C) {
		x, y := c.Rows()
		c.Holding(c.Call(x.Add(1)), c.Call(x.Add(1), y.Add(1)), c.Call(x.Read()), Fail(500)).Fails("other", "failed on purpose").Yields("102")
		c.Script(x.Read()).OK("100")
	}},
	{Name: "H1/a service answers with a ticket, and prepares only at the end", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		run := c.NewHoldingRun()
		wantNoHold(run.Call().Answers(200, "none"))

		first := wantHold(run.Call(x.Add(1)).Answers(200, "none"), false).Parameter("hold")
		second := wantHold(run.Call(x.Add(2), y.Add(2)).Answers(200, "none"), false).Parameter("hold")
		holder, _, _ := strings.Cut(first, ".")
		c.Check(first != second && strings.HasPrefix(second, holder), "want two steps of one holder, got %s and %s", first, second)
		c.Check(run.Prepared() == 0 && x.Locked(), "the branches are not held")

		end := run.End("prepare").OK()
		c.Check(end.Parameter("hold") == ServiceName+"@done", "%v", end.Message)
		run.Commit(2)
		x.Is(103)
		y.Is(102)
	}},
	{Name: "H1/a call that only read is held, and keeps its snapshot", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		read := Call(c.App.URL+"/repeatable-read", x.Read())
		c.Holding(read, c.Then(func() { c.A.Do(c, x.Update(1)) }), read).OK("100", "100").Ran(1)
		x.Is(101)
	}},
	{Name: "H1/a read that is rolled back keeps its snapshot", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		read := Call(c.App.URL+"/repeatable-read", Begin("a", x.Read()).With("end", "rollback"))
		c.Holding(read, c.Then(func() { c.A.Do(c, x.Update(1)) }), read).OK("100", "100").Ran(1)
		x.Is(101)
	}},
	{Name: "H1/a read that is rolled back keeps its lock under SERIALIZABLE", Layer: DatabaseRule, On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewHoldingRun()
		run.Post("/serializable", Begin("a", x.Read()).With("end", "rollback")).OK("100")
		c.Check(x.Locked(), "the row is unlocked, so the next call could lose an update")
		run.End("drop").OK()
	}},
	{Name: "H1/without the option a transaction makes one request for each call, and one Submit", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		nodes := proxy(c, nil)
		service, requests := recording(c, c.Forward)
		nodes.transaction(Call(service, x.Add(1))).OK()
		x.Is(101)

		c.Check(len(requests()) == 1, "the service got %d requests", len(requests()))
		call := requests()[0]
		c.Check(!call.HasParameter("hold") && call.Header.Get(RunHeader) == "", "the call has %v", call.Header)

		toCluster := slices.Concat(nodes.sent(submit), nodes.sent(release), nodes.sent(report), nodes.sent(check), nodes.sent(get))
		c.Check(len(toCluster) == 1 && toCluster[0].Field("held") != "true", "the cluster got %v", toCluster)
	}},
	{Name: "H1/a function with the option cannot join a run without it", BothRoles: true, Once: true, Run: func(c *C) {
		c.Request(Try(Holding(c.Row("a").Add(1)))).Fails("rollback-only", "hold")
	}},
	{Name: "H1/a call-back into another database is prepared at once", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		run := c.NewHoldingRun()
		itself, requests := recording(c, c.Forward)
		wantHold(run.Call(x.Add(1), Call(itself, y.Add(1))).OK(), false)
		c.Check(requests()[0].Parameter("hold") == ServiceName+"@busy", "the call-back has %v", requests()[0].Header)
		c.Check(run.Prepared() == 1, "%d branches are prepared", run.Prepared())

		run.End("prepare").OK()
		run.Commit(2)
		x.Is(101)
		y.Is(101)
	}},
	{Name: "H1/a pool of one connection cannot hold", Once: true, Run: func(c *C) {
		c.UseStrict()
		c.Holding(c.Call(Try(c.Row("strict").Exec(1)))).FailsWith("rollback-only", "holds-not-supported").Ran(1)
	}},
	{Name: "H1/a service without a name takes the framework's, or refuses", Once: true, Run: func(c *C) {
		run := c.NewHoldingRun()
		run.App = c.StartApp(c.Pools, "SERVICE_NAME=")
		if r := run.Call(Try(c.Row("a").Add(1))); r.Status == http.StatusOK {
			wantHold(r.Answers(200, "none"), false)
			run.End("drop").OK()
		} else {
			r.Answers(500, "failed rollback-only").Says("cannot hold", "name")
		}
	}},
	{Name: "H1/max holds without a name stops the start", Once: true, Thorough: true, Run: func(c *C) {
		command, env := AppCommand(c, c.Language, c.Variant, c.Pools, FreePort(c), append(c.System.AppSettings(), "SERVICE_NAME=", "MAX_HOLDS=2"))
		app := exec.CommandContext(c.Ctx, command[0], command[1:]...)
		app.Dir = c.TempDir()
		app.Env = append(os.Environ(), env...)

		output, err := app.CombinedOutput()
		c.Check(err != nil && c.Ctx.Err() == nil && strings.Contains(string(output), "cannot hold"), "the application has ended with %v: %s", err, output)
	}},
	{Name: "H1/with holding turned off a service prepares each call, and passes no tickets on", Once: true, Run: func(c *C) {
		off := c.StartApp(c.Pools, "SERVICE_NAME=legacy", "MAX_HOLDS=0")
		x, y := c.Rows()
		c.Holding(c.Call(x.Add(1)), off.Call(y.Add(1)), c.Call(x.Add(1))).OK()
		x.Is(102)
		y.Is(101)

		c.Holding(off.Call(y.Add(1)), off.Call(y.Add(1))).Fails("second-call", "max holds")
		c.Holding(c.Call(x.Add(1)), off.Call(c.Call(x.Add(1)))).Fails("second-call")
	}},
	{Name: "H1/a hundred calls change one row", Once: true, Alone: true, Run: func(c *C) {
		x := c.Row("a")
		c.Holding(slices.Repeat([]Step{c.Call(x.Add(1))}, 100)...).OK().Ran(1)
		x.Is(200)
	}},
	{Name: "H1/a hold has at most 256 steps", Once: true, Alone: true, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewHoldingRun()
		for range 256 {
			run.Call(x.Add(1)).OK()
		}
		run.Call(x.Add(1)).Answers(500, "failed rollback-only")
	}},
	{Name: "H1/a run has at most 32 tickets", Once: true, Alone: true, Run: func(c *C) {
		services := c.Listen(func(request *Message) *Message {
			name := request.Path[1:]
			if request.HasParameter("end") {
				return Reply(200, "none;hold="+name+"@done")
			}
			return Reply(200, "none;hold="+foreignTicket(name))
		})
		var calls []Step
		for i := range 33 {
			calls = append(calls, Call(fmt.Sprint(services, "/service", i)))
		}

		c.Holding(calls[:32]...).OK()
		c.Holding(calls...).Fails("rollback-only")
	}},
}

var turnCases = []Case{
	{Name: "H2/parallel calls take turns", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		c.Holding(Parallel(slices.Repeat([]Step{c.Call(x.Add(1))}, 8)...), c.Call(x.Read())).OK("108").Ran(1)
		x.Is(108)
	}},
	{Name: "H2/a hold serves one request at a time", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewHoldingRun()
		run.Call(x.Add(1)).OK()

		// The caller has given up on a slow call, and sends the next one with the same ticket.
		header := run.Header()
		entered := c.Event("the slow call runs")
		leaving := c.Event("the slow call ends")
		c.Go(func() {
			c.Post("/run", header, x.Add(2), c.Then(func() { entered.Set(); Linger(); leaving.Set() }), x.Add(4))
		})
		entered.Wait()
		run.Call(x.Add(8), c.Then(func() { c.Check(leaving.IsSet(), "two requests use the hold") }), x.Read()).OK("109")

		run.End("prepare").OK()
		run.Commit(1)
		x.Is(109)
	}},
	{Name: "H2/a ticket is read-only if its own call has nothing to commit", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewHoldingRun()
		wantHold(run.Call(x.Read()).OK(), true)
		wantHold(run.Call(credit(x, 1)).OK(), false)
		wantHold(run.Call(x.Read()).OK("101"), true)
		wantHold(run.Call(x.Add(1)).OK(), false)
		wantHold(run.Call(x.Read(), Fail(404)).Answers(404, "none"), true)
		wantHold(run.Call(x.Read(), AfterCommit(c.Never("the callback of a dropped hold runs"))).OK(), false)
		wantHold(run.Call(credit(x, 1), Fail(404)).Answers(404, "none"), true)
		run.Call(x.Read()).OK("102")
		run.End("drop").Answers(200, "none")
	}},
	{Name: "H2/a read that answers 404 is held", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		route := c.App.URL + "/repeatable-read"
		c.Holding(Try(Call(route, x.Read(), Fail(404))), c.Then(func() { c.A.Do(c, x.Update(1)) }), Call(route, x.Read())).OK("100").Ran(1)
		x.Is(101)
	}},
	{Name: "H2/a first call that writes and fails keeps its snapshot, but not its writes or callbacks", Layer: DatabaseRule, Run: func(c *C) {
		x := c.Row("a")
		token := c.Row("a")
		other := c.Row("b")
		route := c.App.URL + "/repeatable-read"
		get := Call(route, token.Add(1), other.Add(1), x.Read(), AfterCommit(c.Never("the callback of a failed call runs")), Fail(404))
		change := c.Then(func() { c.A.Do(c, x.Update(1)) })

		c.Holding(Try(get), change, Call(route, token.Read(), x.Read())).OK("100", "100").Ran(1)
		x.Is(101)
		c.Holding(Try(get)).OK("other").Ran(1)
	}},
	{Name: "H2/a failed call passes on the tickets of calls that only read", Once: true, Run: func(c *C) {
		x, token := c.Rows()
		read := Call(c.App.URL+"/repeatable-read", x.Read())
		get := stock(c).Call(token.Add(1), read, Fail(404))
		c.Holding(Try(get), c.Then(func() { c.A.Do(c, x.Update(1)) }), read).OK("100").Ran(1)
		x.Is(101)
	}},
	{Name: "H2/a failed request is not read-only if its call wrote before a redirect to a 404", Layer: AdapterRule, Run: func(c *C) {
		service := c.Listen(func(request *Message) *Message {
			switch {
			case request.HasParameter("end"):
				return Reply(200, "none")
			case request.Path == "/items/7":
				return Reply(404, "none;hold=stock@"+foreignHolder+".Later67890123456;read-only")
			}
			created := Reply(303, "none;hold="+foreignTicket("stock"))
			created.Header.Set("Location", "/items/7")
			return created
		})
		wantNoHold(c.NewHoldingRun().Call(Try(Call(service+"/items")), Fail(404)).Fails("other"))
	}},
	{Name: "H2/the ticket of a write does not count with an error status", Layer: ProtocolRule, Run: func(c *C) {
		x := c.Row("a")
		gateway := c.Listen(func(request *Message) *Message {
			response := c.Forward(request)
			response.Status = http.StatusBadGateway
			return response
		})
		c.Holding(c.Call(x.Add(1)), Try(Call(gateway, x.Add(2)))).OK("other")
		x.Is(101)
	}},
	{Name: "H2/a local rollback around a held call forbids the commit, unless the call only read", Layer: ProtocolRule, Run: func(c *C) {
		x, y := c.Rows()
		c.Holding(c.Call(y.Add(1)), rolledBack("a", x.Add(1), c.Call(y.Read()))).OK("101")
		y.Is(101)
		c.Holding(rolledBack("a", x.Add(1), c.Call(y.Add(1)))).Fails("rollback-only")
	}},
	{Name: "H2/two paths to one service share its hold", Once: true, Run: func(c *C) {
		x, y := c.Rows()
		direct := c.Call(x.Add(1))
		nested := stock(c).Call(y.Add(1), c.Call(x.Add(1)))
		c.Holding(direct, nested, c.Call(x.Read())).OK("102").Ran(1)
		c.Holding(nested, direct, nested, c.Call(x.Read())).OK("105").Ran(1)

		// This service has no branch, but must end the hold that it has begun.
		c.Holding(stock(c).Call(Parallel(direct, direct)), direct).OK().Ran(1)
		x.Is(108)
		y.Is(103)
	}},
}

package sdk

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// twoWorkers returns the application under gunicorn or uvicorn, and a connection to each of its two processes.
func twoWorkers(c *C, env ...string) (*App, []*http.Client) {
	app := c.Peer(c.Pools, append(env, "WORKERS=2", "THREADS=4")...)
	question := &Message{
		Method: "POST", Path: "/run", Header: http.Header{"Content-Type": {"application/json"}},
		Body: JSON(map[string]any{"steps": []Step{Op("process")}}),
	}

	var mu sync.Mutex
	clients := map[string]*http.Client{}
	eventually.Within(c, 3*Timeout, "both workers accept a connection", func() bool {
		Concurrently(4, func(int) {
			client := &http.Client{Transport: &http.Transport{MaxConnsPerHost: 1}}
			c.Cleanup(client.CloseIdleConnections)
			var report Report
			if response, err := Send(c.Ctx, client, app.URL, question); err != nil || json.Unmarshal(response.Body, &report) != nil {
				return
			}

			mu.Lock()
			defer mu.Unlock()
			if previous := clients[report.Last()]; previous != nil {
				previous.CloseIdleConnections()
			}
			clients[report.Last()] = client
		})
		return len(clients) == 2
	})
	return app, slices.Collect(maps.Values(clients))
}

// passesToHolder sends the first request of a transaction to one worker, and all later ones to the other.
func passesToHolder(c *C, env ...string) {
	app, workers := twoWorkers(c, env...)
	var requests atomic.Int64
	url := c.Listen(func(request *Message) *Message {
		response, err := Send(c.Ctx, workers[min(requests.Add(1)-1, 1)], app.URL, request)
		c.Check(err == nil, "the worker does not answer: %v", err)
		return response
	}) + "/run"

	x := c.Row("a")
	calledBack := c.Event("the callback has run")
	failed := Try(Call(url, x.Add(10), Fail(422)))
	callback := AfterCommit(c.Then(calledBack.Set))
	c.Holding(Call(url, x.Add(1)), failed, Call(url, x.Add(2), callback, x.Read())).OK("other", "103").Ran(1)
	calledBack.Wait()
	x.Is(103)
	c.Check(requests.Load() == 4, "%d requests for three calls and the prepare", requests.Load())
}

func withTenant(tenant string, steps ...Step) Step {
	return Op("with_tenant", steps...).With("tenant", tenant)
}

var pythonHoldCases = []Case{
	{Name: "workers/a call and the end of a hold are passed to the holder", On: []Engine{Postgres}, Alone: true, Run: func(c *C) {
		passesToHolder(c)
	}},
	{Name: "workers/a service with the same name on another port cannot reach the hold", On: []Engine{Postgres}, Alone: true, Run: func(c *C) {
		// Both have the suite as their parent process, as two workers have their server.
		x := c.Row("a")
		run := c.NewHoldingRun()
		run.Call(x.Add(1)).OK()
		r := c.PostTo(c.Peer(c.Pools, "HOOKS=1"), "/run", run.Header(), c.Never("the handler runs"))
		c.Check(r.Status == http.StatusMisdirectedRequest, "got %v", r.Message)
		run.End("drop")
	}},
	{Name: "workers/calls that wait for a row, also passed ones, do not keep its holder out", On: []Engine{Postgres}, Alone: true, Run: func(c *C) {
		app, _ := twoWorkers(c)
		x := c.Row("a")
		Concurrently(12, func(int) {
			c.Script(Holding(app.Call(x.Read()), app.Call(x.Add(1)), app.Call(x.Add(1))).With("max_retries", 0)).OK()
		})
		x.Is(124)
	}},
	{Name: "gunicorn/workers that fork from a loaded application are different holders", On: []Engine{Postgres}, Thorough: true, Alone: true, Run: func(c *C) {
		passesToHolder(c, "GUNICORN_CMD_ARGS=--preload")
	}},
	{Name: "gunicorn/a sync worker cannot hold", On: []Engine{Postgres}, Thorough: true, Run: func(c *C) {
		x := c.Row("a")
		app := c.StartApp(c.Pools, "WORKERS=1", "THREADS=1")
		c.Holding(app.Call(c.Never("the handler runs"))).FailsWith("rollback-only", "holds-not-supported", "--threads").Ran(1)
		c.Transaction(app.Call(x.Add(1))).OK()
		x.Is(101)
	}},
	{Name: "Python/a callback does not prepare a branch that only read, which may be on a replica", Run: func(c *C) {
		x, y := c.Rows()
		run := c.NewRun()
		run.Call(x.Read(), y.Add(1), AfterCommit()).OK()
		run.Commit(1)

		run = c.NewHoldingRun()
		run.Call(x.Read(), AfterCommit()).OK()
		run.Call(y.Add(1)).OK()
		run.End("prepare")
		run.Commit(1)
		y.Is(102)
	}},
	{Name: "Python/each call of a hold has the schema that its handler has chosen", On: []Engine{Postgres}, Run: func(c *C) {
		call := func(schema string, more ...Step) Step {
			return c.Call(append([]Step{chooseSchema(schema), chosenSchema}, more...)...)
		}
		c.Holding(call("tenant"), call("tenant"), Try(call("public", Exec("tenants", c.Row("a").Update(1)), Fail(500))), call("public")).
			OK("tenant", "tenant", "public", "1", "other", "public")
	}},
	{Name: "Python/each call of a hold has the tenant that a hook gives its connection", On: []Engine{Postgres}, Run: func(c *C) {
		app := c.Peer(c.Pools, "HOOKS=1")
		x := c.Row("a")
		tenant := Query("hooked", "SELECT concat('<', current_setting('app.tenant', true), '>')")
		call := func(name string) Step { return app.Call(withTenant(name, tenant)) }
		failed := Try(app.Call(withTenant("bob", Exec("hooked", x.Update(1)), Fail(500))))

		c.Holding(call("alice"), call(""), call(""), failed, call("bob"), call("bob")).OK("<alice>", "<>", "<>", "1", "other", "<bob>", "<bob>")
		c.Holding(call(""), call("alice"), call("")).OK("<>", "<alice>", "<>")
		c.PostTo(app, "/run", nil, tenant).OK("<>")
	}},
	{Name: "SQLAlchemy/the pool's listeners set a variable for each call of a hold", On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		call := func(name string) Step { return c.Call(withTenant(name, tenantVariable)) }
		c.Holding(call("alice"), call("bob"), call(""), call(""), call("bob")).OK("<alice>", "<bob>", "<>", "<>", "<bob>")
		c.Script(tenantVariable).OK("<>")
	}},
	{Name: "Django/a call whose connection would get another variable is refused", On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		app := c.Peer(c.Pools, "HOOKS=1")
		call := func(name string) Step { return app.Call(withTenant(name, tenantVariable)) }
		c.Holding(call("alice"), call("alice")).OK("<alice>", "<alice>")
		c.Holding(call("alice"), call("")).Fails("rollback-only", "session")
	}},
	{Name: "SQLAlchemy/a later call that is routed to another database is refused", On: []Engine{Postgres, MariaDB, MySQL}, Run: func(c *C) {
		y := c.Row("b")
		call := func(db string) Step { return c.Call(Op("route").With("db", db), Exec("routed", y.Update(1))) }
		c.Holding(call("b"), call("a")).FailsWith("rollback-only", "tenant-changed")
		c.Holding(call("b"), call("b")).OK()
		y.Is(102)
	}},
	{Name: "SQLAlchemy/a call cannot follow one that has used the driver unseen", Run: func(c *C) {
		x := c.Row("a")
		direct := c.Call(x.Exec(1).With("op", "driver"))
		c.Holding(direct, c.Call(x.Read())).Fails("rollback-only", "session", "the last call")
		c.Holding(c.Call(x.Add(1)), direct).OK()
		x.Is(102)
	}},
	{Name: "Django/a SET through cursor.connection ends with its call", On: []Engine{Postgres, Pgbouncer}, Run: func(c *C) {
		set := Exec("a", "SET app.customer = 'alice'").With("op", "driver")
		customer := Query("a", "SELECT concat('<', current_setting('app.customer', true), '>')")
		c.Holding(c.Call(set, customer), c.Call(customer)).OK("<alice>", "<>")

		// Django itself passes cursor.connection to the driver.
		c.Holding(c.Call(Op("compose").With("db", "a"))).OK("SELECT 'it''s'")
	}},
	{Name: "Django/WSGI: an ordinary request on the thread of a held call has another connection", On: []Engine{Postgres}, Alone: true, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewHoldingRun()
		run.App, _ = twoWorkers(c)
		read := Query("persistent", x.Select())
		thread := run.Call(Exec("persistent", x.Update(1)), Op("thread")).OK().Last()

		var met atomic.Bool
		eventually.True(c, fmt.Sprint("an ordinary request runs on the thread ", thread), func() bool {
			Concurrently(8, func(int) {
				if c.PostTo(run.App, "/run", nil, read, Op("thread")).OK("100", Any).Last() == thread {
					met.Store(true)
				}
			})
			return met.Load()
		})

		run.Call(read).OK("101")
		run.End("prepare")
		run.Commit(1)
		x.Is(101)
	}},
}

var tenantVariable = Query("hooked", "SELECT concat('<', coalesce(cast(@tenant AS char), ''), '>')")

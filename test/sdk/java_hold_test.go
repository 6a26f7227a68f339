package sdk

import (
	"bytes"
	"net/http"
	"sync/atomic"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

var springClients = []string{"restclient", "resttemplate", "feign", "webclient"}

// seesRedirects reports whether the starter can turn off a client's own redirects. Spring Boot 3.4 has no builder of
// connectors, which it needs for a WebClient.
func seesRedirects(via string) bool { return via != "webclient" || !*OldestSpring }

func asTenant(name string, steps ...Step) Step { return Op("tenant", steps...).With("name", name) }

// javaHoldCases cover what JDBC and Spring could carry from one call of a hold to the next.
var javaHoldCases = []Case{
	{Name: "Spring/holds: write, read back, roll back leaves nothing in the cache", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		cached := Op("cached", x.Read()).With("row", x.ID) // gives a result only after a miss
		c.Holding(c.Call(x.Add(1)), c.Call(cached), Fail(500)).Fails("other", "failed on purpose")
		c.Script(cached).OK("100")

		// Now the cache has the old row, which a later call must not get.
		c.Holding(c.Call(x.Add(2)), c.Call(cached)).OK("102")
		c.Script(cached).OK("102")
		x.Is(102)
	}},
	{Name: "Spring/holds: a service does not cache what another service holds for the run", Once: true, Run: func(c *C) {
		x := c.Row("b")
		stock := c.Peer(c.Pools, "SERVICE_NAME=stock")
		cached := Op("cached", stock.Call(x.Read())).With("row", x.ID)
		c.Holding(stock.Call(x.Add(1)), c.Call(cached), Fail(500)).Fails("other", "failed on purpose")
		c.Script(cached).OK("100")
	}},
	{Name: "Spring/holds: a router chooses again for each call", Layer: AdapterRule, Run: func(c *C) {
		x, y := c.Rows()
		first := c.Call(asTenant("b", y.Exec(1).With("db", "routed")))
		second := c.Call(x.Exec(10).With("db", "routed"))
		c.Script(Op("annotated_hold", first, second, first, c.Call(x.Read(), y.Read()))).OK("110", "102")
		x.Is(110)
		y.Is(102)
	}},
	{Name: "Spring/holds: a data source sets the tenant of each call, and of no other", Layer: AdapterRule, On: []Engine{Postgres}, Alone: true, Run: func(c *C) {
		x := c.Row("a")
		tenant := Query("tenanted", "SELECT concat(current_setting('app.tenant', true))")
		failed := Try(c.Call(asTenant("eve", tenant), Fail(404)))
		c.Holding(c.Call(asTenant("ann", tenant, x.Add(1))), c.Call(tenant), failed, c.Call(tenant), c.Call(asTenant("bob", tenant))).
			OK("ann", "", "eve", "other", "", "bob")
		c.Script(tenant).OK("")
		x.Is(101)
	}},
	{Name: "Spring/Hibernate's persistence context ends with each call of a hold", Layer: AdapterRule, Run: func(c *C) {
		x := c.Row("a")
		increment := Op("increment").With("row", x.ID)
		c.Holding(c.Call(increment), c.Call(x.Exec(10)), Try(c.Call(increment, Fail(500))), c.Call(increment)).OK()
		x.Is(112)
	}},
	{Name: "Spring/holds: every HTTP client repeats its body, follows a redirect with the new ticket, and ends the hold", Layer: AdapterRule, Run: func(c *C) {
		for _, via := range springClients {
			if seesRedirects(via) {
				holdThroughRedirect(c, via)
				continue
			}

			x := c.Row("a")
			add := c.Call(x.Add(1)).With("via", via)
			c.Holding(add, add).OK()
			x.Is(102)
		}
	}},
	{Name: "Spring/holds: beans find their holder through Spring Cloud's load balancer", Only: "*jpa*", Layer: AdapterRule, Thorough: true, Run: func(c *C) {
		instances := JSON(map[string]string{
			"spring.cloud.discovery.client.simple.instances.orders[0].uri":   c.App.URL,
			"spring.cloud.discovery.client.simple.instances.orders[1].uri":   c.Peer(c.Pools).URL,
			"spring.cloud.discovery.client.simple.instances.degraded[0].uri": c.App.URL,
			"spring.cloud.discovery.client.simple.instances.degraded[1].uri": deadReplica,
		})
		caller := c.StartApp(c.Pools, "SERVICE_NAME=caller", "BALANCED=true", "SPRING_APPLICATION_JSON="+string(instances))

		for via, path := range map[string]string{"newTemplate": "/run", "builtTemplate": "/run", "authorized": "/guarded", "webclient": "/run"} {
			x := c.Row("a")
			add := Call("http://orders"+path, x.Add(1)).With("via", via)
			c.PostTo(caller, "/run", nil, Transaction(add, Fail(500))).Fails("other", "failed on purpose")
			c.PostTo(caller, "/run", nil, Holding(add, add, add)).OK().Ran(1)
			x.Is(103)

			// The first call may meet the dead replica. All later requests do, because the two take turns.
			read := Call("http://degraded"+path, x.Read()).With("via", via)
			degraded := Call("http://degraded"+path, x.Add(1)).With("via", via)
			c.PostTo(caller, "/run", nil, Holding(Try(read), degraded, degraded)).OK().Ran(1)
			x.Is(105)
		}
	}},
	{Name: "JDBC/holds: the HTTP client repeats its body, and follows a redirect with the new ticket", Run: func(c *C) {
		holdThroughRedirect(c, "")
	}},
	{Name: "JDBC/a redirect to another origin gets no signed header", Run: func(c *C) {
		foreign := c.Listen(func(*Message) *Message {
			c.Check(false, "the client has followed the redirect")
			return Reply(http.StatusOK, "none")
		})
		service := c.Listen(func(*Message) *Message {
			response := Reply(http.StatusTemporaryRedirect, "none")
			response.Header.Set("Location", foreign+"/")
			return response
		})
		c.Transaction(Call(service)).Fails("other", "another origin")
	}},
	{Name: "JDBC/holds: a default database does not reach the next call", On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		x := c.Row("a")
		leave := Exec("a", "USE information_schema")
		c.Holding(c.Call(x.Add(1), leave), Try(c.Call(x.Add(2), leave, Fail(500))), c.Call(x.Add(4))).OK()
		x.Is(105)
	}},
	{Name: "JDBC/holds: a call whose isolation level the library has asked for has still only read", On: []Engine{MariaDB, MySQL}, Run: func(c *C) {
		x := c.Row("a")
		run := c.NewHoldingRun()
		r := run.Call(x.Read(), Begin("a", x.Read()).With("isolation", "read-committed")).OK("100", "100")
		c.Check(r.HasParameter("read-only"), "want a read-only ticket, got %v", r.Message)
		run.End("prepare").Answers(200, "none")
	}},
	{Name: "JDBC/holds: a property of the driver does not reach the next call", Run: func(c *C) {
		x := c.Row("a")
		configure := Op("connection", x.Exec(1), Op("client_info").With("db", "a")).With("db", "a")
		c.Holding(c.Call(configure), c.Call(x.Add(1))).Fails("rollback-only", "session")
	}},
	{Name: "JDBC/holds: a pool's filter that could set a tenant at checkout is refused, unlike Druid's own", Run: func(c *C) {
		x := c.Row("a")
		c.Holding(c.Call(Add("druid", x.ID, 1)), c.Call(Add("druid", x.ID, 2))).OK()
		c.Holding(c.Call(Add("hooked", x.ID, 4)), c.Call(Add("hooked", x.ID, 8))).FailsWith("rollback-only", "holds-not-supported", "hook")
		x.Is(103)
	}},
}

// holdThroughRedirect posts to a service that is busy at first, and answers each write with a redirect to a GET. With the
// ticket from before the write, that GET would undo it. If the GET fails, the write must not commit.
func holdThroughRedirect(c *C, via string) {
	x := c.Row("a")
	var requests atomic.Int64
	service := c.Listen(func(request *Message) *Message {
		switch {
		case requests.Add(1) <= 5:
			return Reply(http.StatusTooManyRequests, "busy")
		case request.Path == "/broken":
			return Reply(http.StatusInternalServerError, "none")
		case request.Method != http.MethodPost:
			return c.Forward(request)
		}

		response := c.Forward(request)
		response.Status = http.StatusSeeOther
		response.Header.Set("Location", "/default")
		if bytes.Contains(request.Body, []byte("lose")) {
			response.Header.Set("Location", "/broken")
		}
		return response
	})

	add := func(n int64) Step { return Call(service+"/run", x.Add(n)).With("via", via) }
	c.Holding(Try(add(8).With("lose", true)), add(1), Try(add(2).With("lose", true)), add(4)).OK("other", "other").Ran(1)
	x.Is(105)
}

package sdk

import (
	"strings"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

const withRPC, withDubbo, withGRPC = "jdbc+[dg]*", "*+dubbo*", "*+grpc"

// rpcTo returns a function that makes the step rpc: a call that goes straight to the Dubbo or gRPC servers of these
// processes, and balances between them. The field "how" chooses another method or kind of call, and "parameters" are those
// of a Dubbo reference.
func rpcTo(c *C, apps ...*App) func(steps ...Step) Step {
	addresses := []string{}
	for _, app := range apps {
		addresses = append(addresses, c.PostTo(app, "/run", nil, Op("rpc_address")).OK(Any).Last())
	}
	return func(steps ...Step) Step { return Op("rpc", steps...).With("to", addresses) }
}

// withParameters sets those of a Dubbo reference, each as "name=value".
func withParameters(call Step, list ...string) Step {
	parameters := map[string]string{}
	for _, parameter := range list {
		name, value, _ := strings.Cut(parameter, "=")
		parameters[name] = value
	}
	return call.With("parameters", parameters)
}

// commitsAndRollsBack is the short form of the cases that need -all.
func commitsAndRollsBack(c *C) {
	x, y := c.Rows()
	rpc := rpcTo(c, c.App)
	c.Transaction(x.Add(-10), rpc(y.Add(10)), Fail(500)).Fails("other", "failed on purpose")
	c.Holding(x.Add(-1), rpc(y.Add(1)), Try(rpc(y.Add(10), Fail(500))), rpc(y.Add(1), y.Read())).OK("other", "102")
	x.Is(99)
	y.Is(102)
}

// keepsDeclinedWrite is the short form of the cases of L19.
func keepsDeclinedWrite(c *C) {
	x, route := c.Row("b"), c.App.URL+"/default"
	c.Transaction(Try(Call(route, x.Add(1), Fail(404)))).FailsWith("rollback-only", "write-before-decline").Yields("other")
	c.Transaction(Try(Call(route, x.Read(), Fail(404)))).OK("other")
}

// javaRPCCases cover what the translators hide: the frameworks' own balancing, retries, threads and kinds of calls.
var javaRPCCases = []Case{
	{Name: "Dubbo/calls commit, roll back and hold", Only: withDubbo, Run: commitsAndRollsBack},
	{Name: "gRPC/calls commit, roll back and hold", Only: withGRPC, Run: commitsAndRollsBack},

	{Name: "Dubbo/a declined write is not omitted", Only: withDubbo, Run: keepsDeclinedWrite},
	{Name: "gRPC/a declined write is not omitted", Only: withGRPC, Run: keepsDeclinedWrite},

	{Name: "Dubbo/a provider's exception is not counted as a fault", Only: withDubbo, Run: func(c *C) {
		rpc, k := rpcTo(c, c.App), newNameStats(c)
		k.declines(rpc(Fail(500)))
		k.declines(rpc(Fail(500)).With("how", "rpcException"))
	}},
	{Name: "gRPC/a call that is declined is not counted as a fault", Only: withGRPC, Run: func(c *C) {
		rpc, k := rpcTo(c, c.App), newNameStats(c)
		k.declines(rpc(Fail(404)))
		k.breaks("SERVICE_ERROR", rpc(Fail(500)))
	}},

	{Name: "RPC/the client's balancer finds a hold among two replicas", Only: withRPC, Thorough: true, Run: func(c *C) {
		rpc := rpcTo(c, c.App, c.Peer(c.Pools))
		for _, balancer := range []string{"random", "roundrobin", "consistenthash"} {
			x := c.Row("a")
			var calls []Step
			for n := range int64(8) { // The scripts differ, and so do their hashes.
				calls = append(calls, withParameters(rpc(x.Add(n)), "loadbalance="+balancer))
			}
			c.Holding(calls...).OK().Ran(1)
			x.Is(128)
		}
	}},
	{Name: "RPC/a service passes the transaction on, and returns the receipts of both", Only: withRPC, Thorough: true, Run: func(c *C) {
		x, y := c.Rows()
		rpc := rpcTo(c, c.App)
		c.Transaction(rpc(x.Add(1), rpc(y.Add(1)))).OK()
		c.Transaction(Try(rpc(x.Add(10), rpc(y.Add(10), Fail(500))))).OK("other")
		c.Transaction(rpc(x.Add(10), Outside(rpc(y.Add(1), Op("active")))), Fail(500)).Fails("other", "failed on purpose").Yields("false")
		x.Is(101)
		y.Is(102)
	}},
	{Name: "RPC/a method can ignore transactions, and a caller notices work that took no part", Only: withRPC, Run: func(c *C) {
		c.NewRun().Post("/ignored").OK("false", "false")
		c.Transaction(Call(c.App.URL + "/ignored")).Fails("missing-receipt")
	}},
	{Name: "RPC/an asynchronous call takes part, and so does its callback", Only: withRPC, Thorough: true, Run: func(c *C) {
		x := c.Row("a")
		rpc := rpcTo(c, c.App, c.Peer(c.Pools))
		future := func(steps ...Step) Step { return rpc(steps...).With("how", "future") }
		c.Transaction(future(x.Add(10)), Fail(500)).Fails("other", "failed on purpose")
		c.Holding(future(x.Add(1)), Try(future(x.Add(10), Fail(500))), future(x.Add(1)), future(x.Add(1), x.Read())).OK("other", "103")
		x.Is(103)
	}},
	{Name: "RPC/an asynchronous response fails with advice", Only: withRPC, Run: func(c *C) {
		late := map[bool]string{true: "Late", false: "late"}[strings.HasSuffix(c.Variant, "grpc")]
		c.Transaction(Try(rpcTo(c, c.App)(c.Row("a").Add(1)).With("how", late))).Fails("rollback-only", "asynchronous", "may have committed outside the transaction", "before the method returns")

		x := c.Row("a")
		inTime := rpcTo(c, c.App)(x.Add(1))
		if !strings.HasSuffix(c.Variant, "grpc") {
			inTime = inTime.With("how", "future") // It returns CompletableFuture.completedFuture.
		}
		c.Transaction(inTime, Fail(500)).Fails("other", "failed on purpose")
		c.Transaction(inTime).OK()
		x.Is(101)
	}},

	{Name: "Dubbo/a call that failover repeats after a timeout is applied once", Only: withDubbo, Thorough: true, Run: func(c *C) {
		rpc := rpcTo(c, c.App, c.Peer(c.Pools))
		for _, transaction := range []func(...Step) Result{c.Transaction, c.Holding} {
			x := c.Row("a")
			repeated := c.Event("the call was repeated")
			slowAtFirst := c.Ask(func(n int, _ Report) []Step {
				if n == 1 {
					repeated.Wait()
				}
				return nil
			})
			second := c.InRun(2, c.Then(repeated.Set))
			transaction(withParameters(rpc(second, x.Add(1), slowAtFirst), "timeout="+millis(*Short))).OK()
			x.Is(101)
		}
	}},
	{Name: "Dubbo/a call whose timeout failsafe hides leaves nothing", Only: withDubbo, Thorough: true, Run: func(c *C) {
		x, y := c.Rows()
		rpc := rpcTo(c, c.App, c.Peer(c.Pools))
		gaveUp := c.Event("the caller has given up")
		slow := rpc(y.Add(1), c.Ask(func(int, Report) []Step { gaveUp.Wait(); return nil }))
		c.Transaction(x.Add(1), withParameters(slow, "cluster=failsafe", "timeout=1000"), c.Then(gaveUp.Set)).OK()
		x.Is(101)

		// It cannot hide a failure of the run.
		c.Transaction(x.Add(1), withParameters(rpc(Op("set_rollback_only")), "cluster=failsafe")).Fails("rollback-only", "on purpose")
	}},
	{Name: "Dubbo/calls whose receipts would be lost are refused, with advice that works", Only: withDubbo, Run: func(c *C) {
		rpc := rpcTo(c, c.App, c.Peer(c.Pools))
		for _, parameter := range []string{"cluster=broadcast", "cluster=forking", "cluster=failback", "return=false"} {
			c.Transaction(Try(withParameters(rpc(c.Never("the handler runs")), parameter))).Fails("rollback-only", "cannot take part", "Concordat.outside")
			c.Transaction(Outside(withParameters(rpc(), parameter))).OK()
		}
		c.Transaction(Try(rpc(c.Never("the handler runs")).With("how", "stream"))).FailsWith("rollback-only", "streamed-response")
	}},
	{Name: "Dubbo/generic calls and those with async take part", Only: withDubbo, Thorough: true, Run: func(c *C) {
		x := c.Row("a")
		rpc := rpcTo(c, c.App)
		for i, call := range []Step{rpc(x.Add(1), x.Read()).With("how", "generic"), withParameters(rpc(x.Add(1), x.Read()), "async=true").With("how", "async")} {
			c.Transaction(call, Fail(500)).Fails("other", "failed on purpose")
			c.Holding(call, call).OK([]string{"102", "104"}[i])
		}
		x.Is(104)
	}},
	{Name: "Dubbo/a conflict is retried although its handler throws an RpcException", Only: withDubbo, Run: func(c *C) {
		x := c.Row("a")
		call := rpcTo(c, c.App)(x.Add(1), c.InRun(1, c.Replies(409, "failed conflict"))).With("how", "rpcException")
		c.Transaction(call).OK().Ran(2)
		x.Is(101)
	}},
	{Name: "Dubbo/a provider in the same JVM works in its caller's branch", Only: withDubbo, BothRoles: true, Run: func(c *C) {
		x := c.Row("a")
		inJVM := rpcTo(c)
		c.Request(x.Add(10), inJVM(x.Add(10)), Fail(500)).Fails("other", "failed on purpose")
		c.Request(x.Add(1), inJVM(x.Add(1), x.Read())).OK("102")
		c.Request(Try(withParameters(inJVM(c.Never("the handler runs")), "async=true"))).FailsWith("rollback-only", "streamed-response")
		x.Is(102)
	}},
	{Name: "Dubbo/an application without the library cannot return the receipts of the next", Only: withDubbo, Run: func(c *C) {
		c.Transaction(Op("rpc", c.Never("the handler runs")).With("how", "legacy")).Fails("other", "Add Concordat to legacy")
	}},
	{Name: "Dubbo/an excluded interface gets no header", Only: withDubbo, Thorough: true, BothRoles: true, Run: func(c *C) {
		c.Request(c.Row("a").Read(), Op("rpc").With("how", "foreign")).OK("false", "false")
	}},

	{Name: "gRPC/a call that its policy retries is applied once", Only: withGRPC, Thorough: true, Run: func(c *C) {
		x := c.Row("a")
		c.Transaction(rpcTo(c, c.App, c.Peer(c.Pools))(x.Add(1), c.InRun(1, Fail(503)))).OK().Ran(1)
		x.Is(101)
	}},
	{Name: "gRPC/a handler that outlasts its deadline is rolled back at once", Only: withGRPC, Thorough: true, Run: func(c *C) {
		x := c.Row("a")
		gaveUp := c.Event("the caller has given up")
		slow := rpcTo(c, c.App)(x.Add(1), c.Then(func() { gaveUp.Wait(); Linger() })).With("deadline", *Short)
		c.Transaction(Try(slow), c.Then(func() { gaveUp.Set(); x.Unlocked() })).OK("other")
	}},
	{Name: "gRPC/a hold ends after the deadline of its first call", Only: withGRPC, Thorough: true, Run: func(c *C) {
		x := c.Row("a")
		c.Holding(rpcTo(c, c.App)(x.Add(1)).With("deadline", *Short), Sleep(*Short)).OK().Ran(1)
		x.Is(101)
	}},
	{Name: "gRPC/an exception after the response is a failure", Only: withGRPC, Run: func(c *C) {
		c.Transaction(Try(rpcTo(c, c.App)(c.Row("a").Add(1)).With("how", "Fickle"))).OK("other")
	}},
	{Name: "gRPC/a stream is refused, with advice that works", Only: withGRPC, Run: func(c *C) {
		c.UseStrict()
		x := c.Row("strict")
		stream := rpcTo(c, c.App)(x.Exec(1)).With("how", "stream")
		c.Transaction(stream).Fails("other", "stream", "Concordat.outside")
		c.Transaction(Outside(stream), Fail(500)).Fails("other", "failed on purpose")
		x.Is(101)
	}},
	{Name: "gRPC/Java and Go call each other", Only: withGRPC, Thorough: true, Run: func(c *C) {
		restart := c.SuspendTimeout()
		inGo := c.System.StartApp(c, "go", "sql+http", c.Pools)
		restart()

		// Each service has two replicas.
		toGo := func(steps ...Step) Step {
			return Op("rpc", steps...).With("to", strings.Fields(c.PostTo(inGo, "/run", nil, Op("grpc_addresses")).OK(Any).Last()))
		}
		java := rpcTo(c, c.App, c.Peer(c.Pools))()["to"]
		toJava := func(steps ...Step) Step { return Op("grpc", steps...).With("to", java) }

		for caller, call := range map[*App]func(...Step) Step{c.App: toGo, inGo: toJava} {
			x, y := c.Rows()
			run := func(transaction Step) Result { return c.PostTo(caller, "/run", nil, transaction) }
			run(Transaction(x.Add(10), call(y.Add(10)), Fail(500))).Fails("other", "failed on purpose")
			run(Transaction(x.Add(1), call(y.Add(1), c.InRun(1, c.Replies(409, "failed conflict"))))).OK().Ran(2)
			run(Transaction(call(y.Add(10)), Try(call(y.Add(10))))).Fails("second-call")
			run(Transaction(Try(call(Op("set_rollback_only"))))).Fails("rollback-only")
			run(Holding(call(y.Add(10)), call(y.Add(10)), Fail(500))).Fails("other", "failed on purpose")
			run(Holding(call(y.Add(1)), Try(call(y.Add(10), Fail(500))), call(y.Add(1)), call(y.Read()))).OK("103")
			x.Is(101)
			y.Is(103)
		}
	}},
}

func millis(d time.Duration) string { return string(JSON(d.Milliseconds())) }

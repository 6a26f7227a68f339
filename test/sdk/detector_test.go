package sdk

import (
	"bytes"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A try that nothing gives up ends after 5 s. These cases tell that from a try that was given up by counting Statuses,
// and not by the clock.
const (
	probeInterval = 100 * time.Millisecond
	// probesInATry is about how many Statuses the detector asks of one address before a try times out.
	probesInATry = int((5*time.Second - 500*time.Millisecond) / probeInterval)
)

// views returns a function that forges the Status of a node that believes in a leader and a term. It does not wait for
// the real node, so that a busy machine makes no node seem silent.
func views(c *C) func(node, leader string, term int64) *Message {
	genuine := c.ToNode(&Message{Method: "GET", Path: "/v1/cluster"})
	if genuine == nil {
		c.Fatal("the node does not answer")
	}
	return func(node, leader string, term int64) *Message {
		return genuine.With("node", node).With("leader", leader).With("ready", node == leader).With("term", text(term))
	}
}

// noAnswer is what a dead machine does with a request.
func noAnswer(c *C) *Message {
	<-c.Context().Done()
	return nil
}

// failover has a leader n1 whose machine dies when it gets a certain call, and a follower n2 that is then elected.
type failover struct {
	c      *C
	fatal  string // the call
	dead   atomic.Bool
	n1, n2 *nodeProxy

	// asked counts the Statuses that n2 has been asked since the death, and askedAtResend those before it got the call.
	asked, askedAtResend atomic.Int64
	resent               *Event
}

// electedAfter is the number of Statuses in which n2 still names the dead leader.
const electedAfter = 2

// newFailover returns the nodes. n2 passes the call to answer.
func newFailover(c *C, fatal string, answer Handler) *failover {
	view := views(c)
	f := &failover{c: c, fatal: fatal, resent: c.Event("the new leader gets the " + fatal)}
	f.n1 = proxy(c, on{
		fatal: func(int, *Message) *Message { f.dead.Store(true); return noAnswer(c) },
		status: func(int, *Message) *Message {
			if f.dead.Load() {
				return noAnswer(c)
			}
			return view("n1", "n1", 5)
		},
	})
	f.n2 = proxy(c, on{
		fatal: func(_ int, request *Message) *Message {
			f.askedAtResend.CompareAndSwap(0, f.asked.Load())
			defer f.resent.Set()
			return answer(request)
		},
		status: func(int, *Message) *Message {
			if !f.dead.Load() {
				return view("n2", "", 5) // so that the client begins at n1, even if that answers late
			}
			if f.asked.Add(1) <= electedAfter {
				return view("n2", "n1", 5)
			}
			return view("n2", "n2", 6)
		},
	})
	return f
}

func (f *failover) bothNodes() Client {
	return Client{Nodes: slices.Concat(f.n1.client.Nodes, f.n2.client.Nodes)}
}

// behindBalancer returns a client that has one address. A connection stays with the node that led at its first request.
func (f *failover) behindBalancer() Client {
	var nodes sync.Map // by the client's address
	balancer := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		leader := f.n1
		if f.dead.Load() {
			leader = f.n2
		}
		node, _ := nodes.LoadOrStore(r.RemoteAddr, leader)
		Handler(node.(*nodeProxy).serve).ServeHTTP(w, r)
	})
	return Client{Nodes: []string{f.c.ServeTLS(balancer, nil).URL}}
}

// followed asserts that the call was sent again unchanged, when the client had learned of the election.
func (f *failover) followed() {
	f.c.Helper()
	f.resent.Wait()
	lost := f.n1.sent(f.fatal)
	resent := f.n2.sent(f.fatal)
	if len(lost) == 0 || len(resent) == 0 {
		f.c.Fatalf("the old leader has got %d tries, and the new one %d", len(lost), len(resent))
	}
	f.c.Check(bytes.Equal(lost[0].Body, resent[0].Body), "the %s has changed from %s to %s", f.fatal, lost[0].Body, resent[0].Body)

	asked := int(f.askedAtResend.Load())
	f.c.Check(asked > electedAfter, "the try has ended after only %d Statuses, before the client knew of the election", asked)
	f.c.Check(asked < probesInATry*3/4, "the try has ended only after %d Statuses", asked)
}

// followsFailover returns the cases for one way to reach the nodes.
func followsFailover(where string, client func(*failover) Client) []Case {
	return []Case{
		{Name: "cluster/a Submit follows a failover" + where, Once: true, Run: func(c *C) {
			x := c.Row("a")
			f := newFailover(c, submit, c.ToNode)
			c.Script(Transaction(x.Add(1)).With("client", client(f))).OK().Ran(1)
			f.followed()
			x.Is(101)
		}},
		{Name: "cluster/a Release follows a failover" + where, Once: true, Run: func(c *C) {
			x := c.Row("a")
			f := newFailover(c, release, c.ToNode)
			c.Script(Transaction(c.Call(x.Add(1)), Fail(500)).With("client", client(f))).Fails("other")
			f.followed()
		}},
	}
}

var detectorCases = slices.Concat(
	followsFailover("", (*failover).bothNodes),
	followsFailover(" behind a load balancer", (*failover).behindBalancer),
	[]Case{
		{Name: "cluster/a try that was given up may have committed", Once: true, Run: func(c *C) {
			k := counter(Unique("key"))
			f := newFailover(c, submit, func(*Message) *Message { return rejection(403, "PERMISSION_DENIED", "FAIL") })
			c.Script(Op("submit", k.add()).With("client", f.bothNodes())).Fails("unknown-outcome")
			f.followed()
		}},
		{Name: "cluster/behind a load balancer, a client closes its idle connections to a dead leader", Once: true, Alone: true, Run: closesIdleConnections},
		{Name: "cluster/a Submit leaves a follower that no longer answers", Once: true, Run: leavesSilentFollower},
		{Name: "cluster/slow votes share one failure detector, and are not given up", Once: true, Run: slowVotes},
		{Name: "cluster/a node that is still starting is asked again", Once: true, Run: func(c *C) {
			for _, ready := range []bool{false, true} {
				p := proxy(c, on{status: first(c, func(request *Message) *Message {
					return c.ToNode(request).With("cluster_id", "").With("ready", ready)
				})})
				commitsWith(c, p.client)
				cluster := p.sent(submit)[0].Header.Get("Concordat-Cluster")
				c.Check(cluster[0] != '/', "the first Submit was for the cluster %q", cluster)
			}
		}},
	},
)

func closesIdleConnections(c *C) {
	const connections = 20

	f := newFailover(c, submit, c.ToNode)
	client := f.behindBalancer()
	allOpen := c.Event("the client has many connections")
	f.n1.handlers[get] = func(n int, request *Message) *Message {
		if n == connections {
			allOpen.Set()
		}
		allOpen.Wait()
		return c.ToNode(request)
	}
	c.Script(Transaction().With("client", client)).OK() // the application creates the client
	Concurrently(connections, func(int) { c.Script(Op("get").With("id", Unique(IDPrefix)).With("client", client)).Fails("cluster") })

	before := len(f.n1.sent(status))
	commitsWith(c, client)
	f.followed()
	lost := len(f.n1.sent(status)) - before
	c.Check(lost < connections*3/4, "the client has tried %d connections to the dead leader, one after the other", lost)
}

func leavesSilentFollower(c *C) {
	view := views(c)
	var dead atomic.Bool
	var asked atomic.Int64 // of the leader, since the death
	follower := proxy(c, on{
		submit: func(int, *Message) *Message { dead.Store(true); return noAnswer(c) },
		status: func(int, *Message) *Message {
			if dead.Load() {
				return noAnswer(c)
			}
			return view("n2", "n1", 5)
		},
	})
	leader := proxy(c, on{status: func(int, *Message) *Message {
		if !dead.Load() {
			return nil // so the client begins at the follower
		}
		asked.Add(1)
		return view("n1", "n1", 5)
	}})

	commitsWith(c, Client{Nodes: slices.Concat(follower.client.Nodes, leader.client.Nodes)})
	n := int(asked.Load())
	c.Check(n > electedAfter && n < probesInATry*3/4, "the client has left the follower after %d Statuses of the leader", n)
}

// slowVotes keeps several Submits waiting at a follower. No other node gives a reason to leave it.
func slowVotes(c *C) {
	const callers, probes = 4, 15

	view := views(c)
	var waiting atomic.Bool
	var mu sync.Mutex
	tries := map[string][]time.Time{} // by id
	voted := c.Event("the votes have arrived")
	inUse := proxy(c, on{
		status: func(int, *Message) *Message { return view("n2", "n1", 5) },
		submit: func(_ int, request *Message) *Message {
			mu.Lock()
			tries[request.Field("id")] = append(tries[request.Field("id")], time.Now())
			mu.Unlock()
			voted.Wait()
			return c.ToNode(request)
		},
	})

	client := inUse.client
	for _, news := range []*Message{
		view("n1", "n1", 6), // elected again
		view("n3", "n4", 4), // lags
		view("n4", "", 7),   // a candidate
		view("n5", "n5", 9).With("cluster_id", "another"),
	} {
		client.Nodes = append(client.Nodes, c.Listen(func(request *Message) *Message {
			switch {
			case request.Method == http.MethodPost:
				return inUse.serve(request) // so that a second try is counted wherever it goes
			case waiting.Load():
				return news
			}
			return nil // so the client begins at the follower
		}))
	}

	k := counter(Unique("key"))
	c.Script(Transaction().With("client", client)).OK() // the application creates the client
	began := time.Now()
	wait := c.Go(func() {
		Concurrently(callers, func(i int) {
			c.Script(Op("submit", (k+counter(fmt.Sprint("-", i))).add()).With("client", client)).OK()
		})
	})
	c.Eventually("all Submits wait", func() bool { mu.Lock(); defer mu.Unlock(); return len(tries) == callers })
	waiting.Store(true)

	before := len(inUse.sent(status))
	c.Eventually("the client keeps asking", func() bool { return len(inUse.sent(status)) >= before+probes })
	asked := len(inUse.sent(status))
	took := time.Since(began)
	mu.Lock()
	whileWaiting := maps.Clone(tries)
	mu.Unlock()
	waiting.Store(false)
	voted.Set()
	wait()

	// A busy machine only makes the probes rarer. It may also let a try reach its timeout.
	c.Check(asked <= int(took/probeInterval)+2*callers, "%d Statuses in %v are more than one detector asks", asked, took)
	for id, times := range whileWaiting {
		c.Check(len(times) == 1 || times[1].Sub(began) > 4*time.Second, "the Submit of %s was given up", id)
	}
}

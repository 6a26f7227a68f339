package cluster

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"go.uber.org/goleak"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

func TestMain(m *testing.M) {
	ramdisk.Use()
	// Raft abandons some futures at shutdown; see Replica.await.
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/hashicorp/raft.(*deferError).Error"))
}

var addresses atomic.Uint32

func newAddress() string { return fmt.Sprintf("host-%d:7000", addresses.Add(1)) }

// testNode is one node of a test cluster. It outlives restarts of its replica.
type testNode struct {
	id, dir, address string
	config           func(*Config) // adjusts the next start

	replica *Replica
	stop    context.CancelFunc
	done    chan error
	fatal   chan error
}

type testCluster struct {
	*network
	t      *testing.T
	peers  []Peer
	nodes  []*testNode
	adjust func(*Config) // applies to every start

	blockedAPIs sync.Map // has the ids of two nodes if the first cannot reach the API of the second
}

// withNodes runs a test in virtual time, so a busy machine causes no timeouts. The n nodes have not started.
func withNodes(t *testing.T, n int, test func(t *testing.T, c *testCluster)) {
	t.Helper()
	defer func() { // TestMain tells leaked goroutines from those of abandoned futures
		if p := recover(); p != nil && !strings.Contains(fmt.Sprint(p), "blocked goroutines remain") {
			panic(p)
		}
	}()
	synctest.Test(t, func(t *testing.T) {
		c := &testCluster{t: t, network: newNetwork()}
		for i := range n {
			node := &testNode{id: fmt.Sprintf("n%d", i+1), dir: t.TempDir(), address: newAddress()}
			c.nodes = append(c.nodes, node)
			c.peers = append(c.peers, Peer{node.id, node.address})
		}
		defer time.Sleep(waitLimit) // lets Raft's goroutines end
		defer func() { c.kill(c.nodes...) }()
		test(t, c)
	})
}

// withCluster is like withNodes, but calls form first.
func withCluster(t *testing.T, n int, test func(t *testing.T, c *testCluster)) {
	t.Helper()
	withNodes(t, n, func(t *testing.T, c *testCluster) {
		c.form(nil)
		test(t, c)
	})
}

// form starts all nodes, and waits until they have applied the command "x" and recorded each other.
func (c *testCluster) form(adjust func(*Config)) {
	c.t.Helper()
	c.adjust = adjust
	c.start(c.nodes...)
	c.bootstrap()
	c.replicate("x")
	for _, node := range c.nodes {
		c.recorded(node)
	}
}

// bootstrap creates the cluster. All nodes must run.
func (c *testCluster) bootstrap() {
	c.t.Helper()
	eventually.Within(c.t, waitLimit, "the bootstrap", func() bool { return c.nodes[0].replica.Bootstrap(nil) == nil })
}

// config returns the configuration for a node's next start.
func (c *testCluster) config(node *testNode) Config {
	cfg := DefaultConfig()
	from := node.address
	fatal := make(chan error, 1)
	cfg.NodeID = node.id
	cfg.DataDir = node.dir
	cfg.Peers = c.peers
	cfg.RPCAddress = node.id + ".test:1"
	cfg.HTTPAddress = node.id + ".test:2"
	cfg.Logger = hclog.New(&hclog.LoggerOptions{Name: node.id, Output: c.t.Output(), Level: hclog.Info, TimeFormat: "04:05.000"})
	cfg.Listener = c.listen(node.address)
	cfg.Dial = func(ctx context.Context, to string) (net.Conn, error) { return c.dial(ctx, link{from, to}) }
	node.fatal = fatal
	cfg.Fatal = func(err error) { fatal <- err }
	for _, adjust := range []func(*Config){c.adjust, node.config} {
		if adjust != nil {
			adjust(&cfg)
		}
	}
	return cfg
}

func (c *testCluster) start(nodes ...*testNode) {
	c.t.Helper()
	for _, node := range nodes {
		if err := c.tryStart(node); err != nil {
			c.t.Fatalf("start %s: %v", node.id, err)
		}
	}
}

// tryStart opens the node's replica and starts RunLeadership.
func (c *testCluster) tryStart(node *testNode) error {
	c.t.Helper()
	r, err := Open(c.config(node))
	if err != nil {
		return err
	}
	id := node.id
	r.WatchHealth(func(ctx context.Context, to string) error {
		if _, blocked := c.blockedAPIs.Load([2]string{id, to}); blocked {
			<-ctx.Done()
		}
		return ctx.Err()
	})

	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	node.replica = r
	node.stop = cancel
	node.done = done
	go func() { done <- r.RunLeadership(ctx, func(ctx context.Context, _ Leadership) { <-ctx.Done() }) }()
	return nil
}

// kill stops nodes without transferring their leadership.
func (c *testCluster) kill(nodes ...*testNode) {
	c.t.Helper()
	for _, node := range nodes {
		if node.replica == nil {
			continue
		}
		node.stop()
		receive(c.t, node.done)
		if err := node.replica.Close(limited(c.t)); err != nil {
			c.t.Errorf("close %s: %v", node.id, err)
		}
		node.replica = nil
	}
}

// others returns the running nodes except one, which may be nil.
func (c *testCluster) others(except *testNode) []*testNode {
	return slices.DeleteFunc(slices.Clone(c.nodes), func(n *testNode) bool { return n == except || n.replica == nil })
}

// leader waits for a node with a running leadership.
func (c *testCluster) leader() *testNode {
	c.t.Helper()
	var i int
	eventually.Within(c.t, waitLimit, "a leader", func() bool {
		i = slices.IndexFunc(c.nodes, func(n *testNode) bool { return n.replica != nil && n.replica.leading.Load() != nil })
		return i >= 0
	})
	return c.nodes[i]
}

func (c *testCluster) follower() *testNode { return c.others(c.leader())[0] }

func (n *testNode) term() uint64 { return n.replica.raft.Load().CurrentTerm() }

// announce commits one command through the leader. It retries after errors; the command is idempotent.
func (c *testCluster) announce(id string) fsm.Result {
	c.t.Helper()
	var result fsm.Result
	eventually.Within(c.t, waitLimit, "announcement of "+id, func() bool {
		var err error
		result, err = c.leader().replica.Propose(limited(c.t), announcement(id))
		return err == nil && result.Rejection == nil
	})
	return result
}

// announceMany commits n commands with different ids, each in its own entry.
func (c *testCluster) announceMany(n int) {
	c.t.Helper()
	for range n {
		c.announce(datadir.RandomID())
	}
}

// replicate commits one command and waits until all running nodes have applied it.
func (c *testCluster) replicate(id string) {
	c.t.Helper()
	c.announce(id)
	c.converged()
}

// converged waits until all running nodes have the same state at the same index.
func (c *testCluster) converged() {
	c.t.Helper()
	eventually.Within(c.t, waitLimit, "equal states", func() bool {
		states := map[string]bool{}
		for _, node := range c.others(nil) {
			states[fmt.Sprint(node.replica.StateHash())] = true
		}
		return len(states) == 1
	})
}

func announcement(id string) *fsmpb.Command {
	return &fsmpb.Command{Kind: &fsmpb.Command_AnnounceNode{
		AnnounceNode: &fsmpb.AnnounceNode{Node: &fsmpb.NodeAddress{Id: id, RpcAddress: "address-of-" + id}},
	}}
}

func announced(r *Replica) map[string]bool {
	ids := map[string]bool{}
	r.View(func(m *fsm.Machine) {
		for _, n := range m.Nodes() {
			ids[n.ID] = true
		}
	})
	return ids
}

// waitLimit limits every wait. It is virtual time.
const waitLimit = time.Minute

// limited returns a context that expires after waitLimit.
func limited(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), waitLimit)
	t.Cleanup(cancel)
	return ctx
}

func receive[T any](t *testing.T, c <-chan T) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(waitLimit):
		t.Fatalf("received nothing within %v", waitLimit)
	}
	return v
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

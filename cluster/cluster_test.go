package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"go.uber.org/goleak"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m,
		// Raft abandons some futures at shutdown; see Replica.await.
		goleak.IgnoreAnyFunction("github.com/hashicorp/raft.(*deferError).Error"),
	)
}

var addresses atomic.Uint32

// newAddress returns a loopback address that is unique across nodes and test processes.
func newAddress() string {
	pid, n := os.Getpid(), addresses.Add(1)
	return fmt.Sprintf("127.%d.%d.%d:%d", 1+pid>>8&0x7f, pid&0xff, 1+n%250, 7000+n/250)
}

func listen(t *testing.T, address string) net.Listener {
	t.Helper()
	ln, err := net.Listen("tcp", address)
	check(t, err)
	t.Cleanup(func() { ln.Close() })
	return ln
}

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
	t       *testing.T
	peers   []Peer
	nodes   []*testNode
	options []func(*Config)

	mu  sync.Mutex
	cut map[string]bool // nodes cut off from the others
	// links holds the connections between nodes, including some closed ones.
	links map[net.Conn]link

	onDial func(from string) // called for each blocked dial; set it before isolate
}

func newTestCluster(t *testing.T, n int) *testCluster {
	t.Helper()
	c := &testCluster{t: t, cut: map[string]bool{}, links: map[net.Conn]link{}}
	for i := range n {
		node := &testNode{id: fmt.Sprintf("n%d", i+1), dir: t.TempDir(), address: newAddress()}
		c.nodes = append(c.nodes, node)
		c.peers = append(c.peers, Peer{node.id, node.address})
	}
	t.Cleanup(func() {
		for _, node := range c.nodes {
			c.kill(node)
		}
	})
	return c
}

// startedCluster starts n nodes. options adjust the configuration of every start.
func startedCluster(t *testing.T, n int, options ...func(*Config)) *testCluster {
	t.Helper()
	c := newTestCluster(t, n)
	c.options = options
	for _, node := range c.nodes {
		c.start(node)
	}
	return c
}

// config returns the configuration for a node's next start.
func (c *testCluster) config(node *testNode) Config {
	cfg := DefaultConfig()
	cfg.NodeID, cfg.DataDir, cfg.Peers = node.id, node.dir, c.peers
	cfg.RPCAddress, cfg.HTTPAddress = node.id+".test:1", node.id+".test:2"
	cfg.Heartbeat, cfg.Election, cfg.Lease = 150*time.Millisecond, 150*time.Millisecond, 150*time.Millisecond
	cfg.TransportTimeout, cfg.DiskDeadline = time.Minute, waitLimit
	cfg.Listener = listen(c.t, node.address)
	cfg.Logger = hclog.New(&hclog.LoggerOptions{Name: node.id, Output: c.t.Output(), Level: hclog.Info, TimeFormat: "05.000"})
	cfg.Dial = c.dialFrom(node)
	fatal := make(chan error, 1)
	node.fatal = fatal
	cfg.Fatal = func(err error) { fatal <- err }
	for _, option := range c.options {
		option(&cfg)
	}
	if node.config != nil {
		node.config(&cfg)
	}
	return cfg
}

func (c *testCluster) dialFrom(node *testNode) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, address string) (net.Conn, error) {
		ends := link{from: node.id, to: c.idAt(address)}
		if c.isCut(ends) {
			return nil, errors.New("cut off by the test")
		}
		conn, err := dialTCP(ctx, address)
		if err != nil {
			return nil, err
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.cut[ends.from] || c.cut[ends.to] {
			conn.Close()
			return nil, errors.New("cut off by the test")
		}
		c.links[conn] = ends
		return conn, nil
	}
}

func (c *testCluster) idAt(address string) string {
	for _, p := range c.peers {
		if p.Address == address {
			return p.ID
		}
	}
	return ""
}

// link identifies the dialing and the listening node of a connection.
type link struct{ from, to string }

func (c *testCluster) isCut(l link) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	cut := c.cut[l.from] || c.cut[l.to]
	if cut && c.onDial != nil {
		c.onDial(l.from)
	}
	return cut
}

// isolate partitions a node from the others, or reconnects it.
func (c *testCluster) isolate(node *testNode, cut bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.cut[node.id] = cut
	for conn, ends := range c.links {
		if cut && (ends.from == node.id || ends.to == node.id) {
			conn.Close()
			delete(c.links, conn)
		}
	}
}

func (c *testCluster) start(node *testNode) {
	c.t.Helper()
	if err := c.tryStart(node); err != nil {
		c.t.Fatalf("start %s: %v", node.id, err)
	}
}

// tryStart opens the node's replica and starts RunLeadership.
func (c *testCluster) tryStart(node *testNode) error {
	c.t.Helper()
	r, err := Open(c.config(node))
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	node.replica, node.stop, node.done = r, cancel, done
	go func() { done <- r.RunLeadership(ctx, func(ctx context.Context, _ Leadership) { <-ctx.Done() }) }()
	return nil
}

// kill stops a node without transferring its leadership.
func (c *testCluster) kill(node *testNode) {
	c.t.Helper()
	if node.replica == nil {
		return
	}
	node.stop()
	receive(c.t, node.done)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := node.replica.Close(ctx); err != nil {
		c.t.Errorf("close %s: %v", node.id, err)
	}
	node.replica = nil
}

// leader waits for a node with a running leadership.
func (c *testCluster) leader() *testNode {
	c.t.Helper()
	var found *testNode
	eventually(c.t, "a leader", func() bool {
		for _, node := range c.nodes {
			if node.replica == nil {
				continue
			}
			if _, leads := node.replica.leadership.current(); leads {
				found = node
				return true
			}
		}
		return false
	})
	return found
}

func (c *testCluster) follower() *testNode {
	c.t.Helper()
	leader := c.leader()
	for _, node := range c.nodes {
		if node != leader && node.replica != nil {
			return node
		}
	}
	c.t.Fatal("no follower runs")
	return nil
}

// announce commits one command through the leader. It retries after errors; the command is idempotent.
func (c *testCluster) announce(id string) fsm.Result {
	c.t.Helper()
	var result fsm.Result
	eventually(c.t, "announcement of "+id, func() bool {
		var err error
		result, err = c.leader().replica.Propose(limited(c.t), announcement(id))
		return err == nil && result.Rejection == nil
	})
	return result
}

// converged waits until all running nodes have the same state at the same index.
func (c *testCluster) converged() {
	c.t.Helper()
	eventually(c.t, "equal states", func() bool {
		states := map[string]bool{}
		for _, node := range c.nodes {
			if node.replica != nil {
				index, hash := node.replica.StateHash()
				states[fmt.Sprint(index, hash)] = true
			}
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

// waitLimit limits every wait. It is long enough for a loaded machine.
const waitLimit = 3 * time.Minute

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

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	tick := time.NewTicker(2 * time.Millisecond)
	defer tick.Stop()
	for start := time.Now(); !condition(); <-tick.C {
		if time.Since(start) > waitLimit {
			t.Fatalf("timed out after %v waiting for: %s", waitLimit, what)
		}
	}
}

func itoa(n uint64) string { return strconv.FormatUint(n, 10) }

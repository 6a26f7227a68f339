package inprocess

import (
	"context"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/client"
)

// patience is how long a condition or a call may take; generous, since machines are busy.
const patience = 2 * time.Minute

// options say what a world is made of. The zero value is one node, direct.
type options struct {
	nodes        int
	participants []string
	// proxied puts a proxy into every gRPC connection.
	proxied bool
	node    func(*node.Config)
	party   func(*participant.Config)
}

// world is one cluster with its participants and a client.
type world struct {
	t       testing.TB
	options options
	dir     string
	logs    *logbook
	links   map[[2]int]*proxy // from a node to the Raft address of another
	members []*member
	parties map[string]*party
	client  *client.Client
}

// member is one node of the cluster, running or not.
type member struct {
	id      string
	cfg     node.Config
	node    *node.Node // nil while stopped
	raft    string     // where it serves the other nodes
	address string     // where it serves gRPC
	front   *proxy     // nil unless proxied
}

// announced is the address that the node announces and clients use.
func (m *member) announced() string {
	if m.front != nil {
		return m.front.address()
	}
	return m.address
}

// newWorld starts the nodes and the participants, registered, and stops
// whatever runs when the test ends.
func newWorld(t testing.TB, o options) *world {
	t.Helper()
	o.nodes = max(o.nodes, 1)
	w := &world{t: t, options: o, dir: t.TempDir(), logs: newLogbook(t), parties: map[string]*party{}, links: map[[2]int]*proxy{}}
	listeners := make([]net.Listener, o.nodes)
	var peers []cluster.Peer
	for i := range listeners {
		listeners[i] = listen(t, anyPort())
		peers = append(peers, cluster.Peer{ID: fmt.Sprintf("n%d", i+1), Address: listeners[i].Addr().String()})
		for j := range listeners {
			if i != j {
				w.links[[2]int{j, i}] = newProxy(t, peers[i].Address)
			}
		}
	}
	for i, l := range listeners {
		w.members = append(w.members, w.newMember(i, peers, l))
	}
	t.Cleanup(w.close)
	w.startNodes()
	w.client = w.newClient(w.addresses()...)
	w.leader()
	for _, name := range o.participants {
		w.addParty(name, nil)
	}
	return w
}

func (w *world) newMember(i int, peers []cluster.Peer, raft net.Listener) *member {
	m := &member{id: peers[i].ID, raft: peers[i].Address}
	cfg := node.DefaultConfig()
	cfg.Logger = w.logs.logger(m.id)
	cfg.Cluster.Logger = cfg.Logger
	cfg.Cluster.NodeID, cfg.Cluster.DataDir, cfg.Cluster.Peers = m.id, filepath.Join(w.dir, m.id), peers
	cfg.Cluster.Listener = raft
	cfg.Cluster.Dial = func(ctx context.Context, address string) (net.Conn, error) {
		j := slices.IndexFunc(peers, func(p cluster.Peer) bool { return p.Address == address })
		if i != j {
			address = w.links[[2]int{i, j}].address()
		}
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	cfg.Cluster.Fatal = func(err error) { w.t.Errorf("node %s: fatal: %v", m.id, err) }
	rpcListener := listen(w.t, anyPort())
	m.address = rpcListener.Addr().String()
	if w.options.proxied {
		m.front = newProxy(w.t, m.address)
	}
	cfg.RPCListener, cfg.Advertise = rpcListener, m.announced()
	cfg.HTTPListen = anyPort()
	cfg.DrainTimeout = 2 * time.Second
	if len(peers) > 1 {
		cfg.Cluster.WideArea() // long timeouts: a busy machine should not lose its leader
	}
	if w.options.node != nil {
		w.options.node(&cfg)
	}
	m.cfg = cfg
	return m
}

// startNodes starts every node that is stopped, side by side: each greets the others.
func (w *world) startNodes() {
	w.t.Helper()
	var all sync.WaitGroup
	errs := make([]error, len(w.members))
	for i, m := range w.members {
		if m.node == nil {
			all.Go(func() { errs[i] = m.start() })
		}
	}
	all.Wait()
	if err := errors.Join(errs...); err != nil {
		w.t.Fatal(err)
	}
}

func (m *member) start() (err error) {
	if m.cfg.RPCListener == nil { // it was stopped: it listens where it did before
		if m.cfg.RPCListener, err = listenAgain(m.address); err != nil {
			return err
		}
		if m.cfg.Cluster.Listener, err = listenAgain(m.raft); err != nil {
			return err
		}
	}
	if m.node, err = node.Start(m.cfg); err != nil {
		return fmt.Errorf("start %s: %w", m.id, err)
	}
	m.cfg.HTTPListen, m.cfg.RPCListener, m.cfg.Cluster.Listener = m.node.HTTPAddress(), nil, nil
	return nil
}

// stopNode shuts a node down in order.
func (w *world) stopNode(i int) {
	w.t.Helper()
	if err := w.members[i].node.Close(); err != nil {
		w.t.Logf("stop %s: %v", w.members[i].id, err)
	}
	w.members[i].node = nil
}

// crashNode stops a node as the others see a crash: it cannot hand anything over.
func (w *world) crashNode(i int) {
	w.t.Helper()
	front := w.members[i].front
	w.isolate(i, blackhole)
	if front != nil {
		front.set(refuse)
	}
	w.stopNode(i)
	w.isolate(i, pass)
	if front != nil {
		front.set(pass)
	}
}

// isolate sets all links of a node to the others.
func (w *world) isolate(i int, mode passage) {
	for pair, link := range w.links {
		if pair[0] == i || pair[1] == i {
			link.set(mode)
		}
	}
}

func (w *world) addresses() []string {
	var list []string
	for _, m := range w.members {
		list = append(list, m.announced())
	}
	return list
}

func (w *world) newClient(nodes ...string) *client.Client {
	w.t.Helper()
	c, err := client.New(nodes)
	if err != nil {
		w.t.Fatal(err)
	}
	w.t.Cleanup(func() { _ = c.Close() })
	return c
}

// leader waits for a node that leads and is ready, other than those excluded.
func (w *world) leader(except ...int) (leader int) {
	w.t.Helper()
	w.eventually("a leader is ready", func() bool {
		leader = slices.IndexFunc(w.members, func(m *member) bool {
			return m.node != nil && m.node.Leads() && !slices.Contains(except, slices.Index(w.members, m))
		})
		return leader >= 0
	})
	return leader
}

// loseLeader crashes the leader, waits for the next one and returns both.
func (w *world) loseLeader() (lost, next int) {
	w.t.Helper()
	lost = w.leader()
	w.crashNode(lost)
	return lost, w.leader(lost)
}

// follower is a running node that does not lead, other than those excluded.
func (w *world) follower(except ...int) int {
	w.t.Helper()
	except = append(except, w.leader())
	return slices.IndexFunc(w.members, func(m *member) bool { return m.node != nil && !slices.Contains(except, slices.Index(w.members, m)) })
}

// run runs a subtest in this world, which it leaves as it was.
func (w *world) run(name string, f func(t *testing.T)) {
	whole := w.t.(*testing.T)
	defer func() { w.t = whole }()
	whole.Run(name, func(t *testing.T) {
		w.t = t
		f(t)
	})
}

// eventually polls ok until it holds.
func (w *world) eventually(what string, ok func() bool) {
	w.t.Helper()
	for deadline := time.Now().Add(patience); !ok(); {
		if time.Now().After(deadline) {
			w.t.Fatalf("not within %s: %s", patience, what)
		}
		time.Sleep(3 * time.Millisecond) // polls a condition with a deadline
	}
}

// ctx is for one call that must not take for ever.
func (w *world) ctx() context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	w.t.Cleanup(cancel)
	return ctx
}

func (w *world) close() {
	for _, p := range w.parties {
		if p.running() {
			p.stop()
		}
	}
	if w.client != nil {
		_ = w.client.Close()
	}
	for i, m := range w.members {
		if m.node != nil {
			w.stopNode(i)
		}
	}
}

var hosts atomic.Uint32

// anyPort is a free port. On Linux each has an IP address of its own, so that it is still free
// when a node comes back to it, whatever other tests do meanwhile.
func anyPort() string {
	if runtime.GOOS != "linux" {
		return "127.0.0.1:0"
	}
	n := hosts.Add(1)
	return fmt.Sprintf("127.1.%d.%d:0", n/250, 1+n%250)
}

func listen(t testing.TB, address string) net.Listener {
	t.Helper()
	l, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// listenAgain listens where another listener was closed. Meanwhile the kernel may have
// lent the port to an outgoing connection.
func listenAgain(address string) (net.Listener, error) {
	for deadline := time.Now().Add(patience); ; {
		l, err := net.Listen("tcp", address)
		if err == nil || time.Now().After(deadline) {
			return l, err
		}
		time.Sleep(10 * time.Millisecond) // polls a condition with a deadline
	}
}

// freeAddress is an address where nothing listens now.
func freeAddress(t testing.TB) string {
	t.Helper()
	l := listen(t, anyPort())
	defer func() { _ = l.Close() }()
	return l.Addr().String()
}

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
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/test/certs"
)

// waitTimeout bounds every condition and call. It is generous because the machine may be busy.
const waitTimeout = 2 * time.Minute

// options configures a testEnv. The zero value is one node without gRPC proxies.
type options struct {
	nodes        int
	participants []string
	// proxied puts a proxy into every gRPC connection.
	proxied     bool
	node        func(*node.Config)
	participant func(*participant.Config)
}

// testEnv is one cluster with its participants and a client.
type testEnv struct {
	t            testing.TB
	options      options
	dir          string
	logs         *logBuffer
	links        map[[2]int]*proxy // from a node to the Raft address of another
	members      []*member
	participants map[string]*testParticipant
	client       *client.Client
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

// announced returns the address that the node announces and clients use.
func (m *member) announced() string {
	if m.front != nil {
		return m.front.address()
	}
	return m.address
}

// newEnv starts the nodes, starts and registers the participants, and stops them all when the test ends.
func newEnv(t testing.TB, o options) *testEnv {
	t.Helper()
	o.nodes = max(o.nodes, 1)
	env := &testEnv{t: t, options: o, dir: t.TempDir(), logs: newLogBuffer(t), participants: map[string]*testParticipant{}, links: map[[2]int]*proxy{}}
	listeners := make([]net.Listener, o.nodes)
	var peers []cluster.Peer
	for i := range listeners {
		listeners[i] = listen(t, anyPort())
		peers = append(peers, cluster.Peer{ID: fmt.Sprintf("n%d", i+1), Address: listeners[i].Addr().String()})
		for j := range listeners {
			if i != j {
				env.links[[2]int{j, i}] = newProxy(t, peers[i].Address)
			}
		}
	}
	for i, l := range listeners {
		env.members = append(env.members, env.newMember(i, peers, l))
	}
	t.Cleanup(env.close)
	env.startNodes()
	env.client = env.newClient(env.addresses()...)
	env.leader()
	for _, name := range o.participants {
		env.addParticipant(name, nil)
	}
	return env
}

func (env *testEnv) newMember(i int, peers []cluster.Peer, raft net.Listener) *member {
	m := &member{id: peers[i].ID, raft: peers[i].Address}
	cfg := node.DefaultConfig()
	cfg.Logger = env.logs.logger(m.id)
	cfg.Cluster.Logger = cfg.Logger
	cfg.Cluster.NodeID, cfg.Cluster.DataDir, cfg.Cluster.Peers = m.id, filepath.Join(env.dir, m.id), peers
	cfg.Cluster.Listener = raft
	cfg.Cluster.Dial = func(ctx context.Context, address string) (net.Conn, error) {
		j := slices.IndexFunc(peers, func(p cluster.Peer) bool { return p.Address == address })
		if i != j {
			address = env.links[[2]int{i, j}].address()
		}
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	cfg.Cluster.Fatal = func(err error) { env.t.Errorf("node %s: fatal: %v", m.id, err) }
	rpcListener := listen(env.t, anyPort())
	m.address = rpcListener.Addr().String()
	if env.options.proxied {
		m.front = newProxy(env.t, m.address)
	}
	cfg.RPCListener, cfg.Advertise = rpcListener, m.announced()
	cfg.HTTPListen = anyPort()
	host, _, _ := net.SplitHostPort(cfg.HTTPListen)
	cfg.Credentials = certs.For(auth.Node.Named(m.id), host)
	cfg.DrainTimeout = 2 * time.Second
	if len(peers) > 1 {
		cfg.Cluster.WideArea() // long timeouts: a busy machine should not lose its leader
	}
	if env.options.node != nil {
		env.options.node(&cfg)
	}
	m.cfg = cfg
	return m
}

// startNodes starts all stopped nodes concurrently, because each one handshakes with the others.
func (env *testEnv) startNodes() {
	env.t.Helper()
	var all sync.WaitGroup
	errs := make([]error, len(env.members))
	for i, m := range env.members {
		if m.node == nil {
			all.Go(func() { errs[i] = m.start() })
		}
	}
	all.Wait()
	if err := errors.Join(errs...); err != nil {
		env.t.Fatal(err)
	}
}

func (m *member) start() (err error) {
	if m.cfg.RPCListener == nil { // a restart reuses the addresses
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

// stopNode shuts a node down gracefully.
func (env *testEnv) stopNode(i int) {
	env.t.Helper()
	if err := env.members[i].node.Close(); err != nil {
		env.t.Logf("stop %s: %v", env.members[i].id, err)
	}
	env.members[i].node = nil
}

// crashNode isolates a node while stopping it, so that to the others it appears to crash.
func (env *testEnv) crashNode(i int) {
	env.t.Helper()
	front := env.members[i].front
	env.isolate(i, blackhole)
	if front != nil {
		front.set(refuse)
	}
	env.stopNode(i)
	env.isolate(i, pass)
	if front != nil {
		front.set(pass)
	}
}

// isolate sets the mode of all Raft links of a node.
func (env *testEnv) isolate(i int, mode linkMode) {
	for pair, link := range env.links {
		if pair[0] == i || pair[1] == i {
			link.set(mode)
		}
	}
}

func (env *testEnv) addresses() []string {
	var list []string
	for _, m := range env.members {
		list = append(list, m.announced())
	}
	return list
}

func (env *testEnv) newClient(nodes ...string) *client.Client {
	env.t.Helper()
	c, err := client.New(nodes)
	if err != nil {
		env.t.Fatal(err)
	}
	env.t.Cleanup(func() { _ = c.Close() })
	return c
}

// leader waits for a node that leads and is ready, other than those excluded.
func (env *testEnv) leader(except ...int) (leader int) {
	env.t.Helper()
	env.eventually("a leader is ready", func() bool {
		leader = slices.IndexFunc(env.members, func(m *member) bool {
			return m.node != nil && m.node.Leads() && !slices.Contains(except, slices.Index(env.members, m))
		})
		return leader >= 0
	})
	return leader
}

// crashLeader crashes the leader and waits for the next one.
func (env *testEnv) crashLeader() {
	env.t.Helper()
	lost := env.leader()
	env.crashNode(lost)
	env.leader(lost)
}

// follower returns a running node that does not lead, other than those excluded.
func (env *testEnv) follower(except ...int) int {
	env.t.Helper()
	except = append(except, env.leader())
	return slices.IndexFunc(env.members, func(m *member) bool { return m.node != nil && !slices.Contains(except, slices.Index(env.members, m)) })
}

// run runs a subtest in this environment. The subtest must leave the cluster healthy.
func (env *testEnv) run(name string, f func(t *testing.T)) {
	parent := env.t.(*testing.T)
	defer func() { env.t = parent }()
	parent.Run(name, func(t *testing.T) {
		env.t = t
		f(t)
	})
}

// eventually polls ok until it holds.
func (env *testEnv) eventually(what string, ok func() bool) {
	env.t.Helper()
	for deadline := time.Now().Add(waitTimeout); !ok(); {
		if time.Now().After(deadline) {
			env.t.Fatalf("not within %s: %s", waitTimeout, what)
		}
		time.Sleep(3 * time.Millisecond)
	}
}

// ctx returns a context that expires after waitTimeout.
func (env *testEnv) ctx() context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	env.t.Cleanup(cancel)
	return ctx
}

func (env *testEnv) close() {
	for _, p := range env.participants {
		if p.running() {
			p.stop()
		}
	}
	if env.client != nil {
		_ = env.client.Close()
	}
	for i, m := range env.members {
		if m.node != nil {
			env.stopNode(i)
		}
	}
}

var hosts atomic.Uint32

// anyPort returns a listen address with port 0. On Linux each call uses a new loopback IP, so that parallel tests
// cannot take the port while a node restarts.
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

// listenAgain retries listening on a previous address, whose port an outgoing connection may be using.
func listenAgain(address string) (net.Listener, error) {
	for deadline := time.Now().Add(waitTimeout); ; {
		l, err := net.Listen("tcp", address)
		if err == nil || time.Now().After(deadline) {
			return l, err
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// freeAddress returns an address where nothing listens now.
func freeAddress(t testing.TB) string {
	t.Helper()
	l := listen(t, anyPort())
	defer func() { _ = l.Close() }()
	return l.Addr().String()
}

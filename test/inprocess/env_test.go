package inprocess

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/test/support/certs"
)

// waitTimeout bounds every condition and call, in virtual time.
const waitTimeout = 2 * time.Minute

// options configures a testEnv. The zero value is one node.
type options struct {
	nodes       int
	node        func(*node.Config)
	participant func(*agent.Config)
	network     *links // of another testEnv, if the two clusters must reach each other
}

// testEnv is one cluster with its participants and a client.
type testEnv struct {
	t            testing.TB
	options      options
	dir          string
	logs         *logBuffer
	network      *links
	http         *http.Client // of an operator; it bypasses the network's faults
	members      []*member
	participants map[string]*testParticipant
	client       *client.Client
}

// member is one node of the cluster, running or not.
type member struct {
	id            string
	cfg           node.Config
	raft, address string // where it serves the other nodes, and gRPC

	// These are nil while it is stopped.
	node *node.Node
	conn *rpc.Conn // of an operator; it bypasses the network's faults
}

// newEnv starts the nodes, starts and registers the participants, and stops them all when the test ends. Call it
// inside inVirtualTime.
func newEnv(t testing.TB, o options, participants ...string) *testEnv {
	t.Helper()
	env := &testEnv{t: t, options: o, dir: t.TempDir(), logs: newLogBuffer(t), participants: map[string]*testParticipant{}}
	env.network = cmp.Or(o.network, newLinks())
	env.http = &http.Client{Transport: &http.Transport{
		DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			return env.network.dialDirectly(ctx, address)
		},
		TLSClientConfig:    certs.TLSConfig(),
		DisableCompression: true,
	}}
	t.Cleanup(env.http.CloseIdleConnections)

	var peers []cluster.Peer
	for i := range max(o.nodes, 1) {
		peers = append(peers, cluster.Peer{ID: fmt.Sprintf("n%d", i+1), Address: env.network.newAddress()})
	}
	for _, p := range peers {
		env.members = append(env.members, env.newMember(p, peers))
	}
	t.Cleanup(env.close)
	env.startNodes()
	env.client = env.newClient(env.addresses()...)
	_, err := env.client.Bootstrap(env.ctx())
	env.must(err)
	env.waitUntil("the highest cluster version", func() bool { return env.members[env.leader()].node.Replica().Version() == fsm.MaxVersion })
	for _, name := range participants {
		env.addParticipant(name, nil)
	}
	return env
}

func (env *testEnv) newMember(self cluster.Peer, peers []cluster.Peer) *member {
	cfg := node.DefaultConfig()
	dial := env.network.dialer(self.ID)
	cfg.Logger = env.logs.logger(self.ID)
	cfg.Dial = []rpc.DialOption{rpc.WithDialer(dial)}
	cfg.HTTPAdvertise = env.network.newAddress()
	host, _, _ := net.SplitHostPort(cfg.HTTPAdvertise)
	cfg.Credentials = certs.For(auth.Node.Named(self.ID), host)
	cfg.DrainTimeout = 2 * time.Second
	c := &cfg.Cluster
	c.NodeID = self.ID
	c.DataDir = filepath.Join(env.dir, self.ID)
	c.Peers = peers
	c.Dial = dial
	c.Logger = cfg.Logger
	c.Fatal = func(err error) { env.t.Errorf("node %s: fatal: %v", self.ID, err) }
	if env.options.node != nil {
		env.options.node(&cfg)
	}
	return &member{id: self.ID, cfg: cfg, raft: self.Address, address: env.network.newAddress()}
}

// startNodes starts all stopped nodes concurrently, because each one handshakes with the others.
func (env *testEnv) startNodes() {
	env.t.Helper()
	stopped := slices.DeleteFunc(slices.Clone(env.members), func(m *member) bool { return m.node != nil })
	for _, m := range stopped {
		m.cfg.Cluster.Listener = env.network.Listen(m.raft)
		m.cfg.RPCListener = env.network.Listen(m.address)
		m.cfg.HTTPListener = env.network.Listen(m.cfg.HTTPAdvertise)
		m.conn = env.dial(m.address, auth.Admin)
	}
	var all sync.WaitGroup
	errs := make([]error, len(stopped))
	for i, m := range stopped {
		all.Go(func() { m.node, errs[i] = node.Start(m.cfg) })
	}
	all.Wait()
	env.must(errors.Join(errs...))
}

// stopNode shuts a node down gracefully.
func (env *testEnv) stopNode(i int) {
	m := env.members[i]
	if err := errors.Join(m.node.Close(), m.conn.Close()); err != nil {
		env.t.Logf("stop %s: %v", m.id, err)
	}
	m.node = nil
	m.conn = nil
}

// crashNode closes a node's connections before it stops the node, so that to the others it appears to crash.
func (env *testEnv) crashNode(i int) {
	env.cutOff(i, refuse)
	env.stopNode(i)
	env.cutOff(i, pass)
}

// crashNodes crashes every node that runs.
func (env *testEnv) crashNodes() {
	for i := range env.members {
		env.cutOff(i, refuse) // first all, so that no node is elected meanwhile
	}
	for i, m := range env.members {
		if m.node != nil {
			env.stopNode(i)
		}
	}
	for i := range env.members {
		env.cutOff(i, pass)
	}
}

// isolate sets the mode of all Raft links of a node.
func (env *testEnv) isolate(i int, mode linkMode) {
	for j, other := range env.members {
		if j != i {
			env.network.set(env.members[i].id, other.raft, mode)
			env.network.set(other.id, env.members[i].raft, mode)
		}
	}
}

// cutOff is isolate that also applies to the gRPC calls to the node.
func (env *testEnv) cutOff(i int, mode linkMode) {
	env.isolate(i, mode)
	env.network.set(anyProcess, env.members[i].address, mode)
}

func (env *testEnv) addresses() (list []string) {
	for _, m := range env.members {
		list = append(list, m.address)
	}
	return list
}

func (env *testEnv) newClient(nodes ...string) *client.Client {
	env.t.Helper()
	c, err := client.New(nodes, rpc.WithDialer(env.network.dialer("client")))
	env.must(err)
	env.t.Cleanup(func() { _ = c.Close() })
	return c
}

// dial returns a connection that bypasses the network's faults. The caller must close it.
func (env *testEnv) dial(address string, as auth.Identity) *rpc.Conn {
	conn, err := rpc.Dial(address, rpc.WithCredentials(certs.For(as)), rpc.WithPeer(auth.Identity{}), rpc.WithDialer(env.network.dialDirectly))
	env.must(err)
	return conn
}

// leader waits for a node that leads and is ready, other than those excluded.
func (env *testEnv) leader(except ...int) (leader int) {
	env.t.Helper()
	env.waitUntil("a leader is ready", func() bool {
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

// step runs a named part of a test, which must leave the cluster healthy. A bubble allows no subtests, so it logs the
// name: a failure belongs to the step above it.
func (env *testEnv) step(name string, f func()) {
	env.t.Helper()
	env.t.Log("step:", name)
	f()
}

func (env *testEnv) must(err error) {
	env.t.Helper()
	if err != nil {
		env.t.Fatal(err)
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
	env.crashNodes()
}

// logBuffer collects all logs. Tests can search it, and it is printed on failure.
type logBuffer struct {
	mu    sync.Mutex
	lines []string // JSON
}

func newLogBuffer(t testing.TB) *logBuffer {
	b := &logBuffer{}
	t.Cleanup(func() {
		if t.Failed() {
			b.mu.Lock()
			defer b.mu.Unlock()
			t.Log("log of all processes, INFO and above, the last 80 lines:\n" + strings.Join(b.lines[max(0, len(b.lines)-80):], ""))
		}
	})
	return b
}

func (b *logBuffer) logger(name string) hclog.Logger {
	return hclog.New(&hclog.LoggerOptions{Name: name, Level: hclog.Info, Output: b, JSONFormat: true})
}

// Write implements io.Writer: hclog writes one line per call.
func (b *logBuffer) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.lines = append(b.lines, string(line))
	return len(line), nil
}

// count returns the number of JSON lines of a level that contain all parts.
func (b *logBuffer) count(level string, parts ...string) (n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, line := range b.lines {
		lacks := func(part string) bool { return !strings.Contains(line, part) }
		if !lacks(`"@level":"`+level+`"`) && !slices.ContainsFunc(parts, lacks) {
			n++
		}
	}
	return n
}

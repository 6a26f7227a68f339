package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// process is a node or participant. It keeps its directory across restarts.
type process struct {
	sim  *simulation
	host string

	mu            sync.Mutex // guards the fields below
	disk          *disk
	node          *node.Node
	store         *store
	exitRequested atomic.Bool // set by fatal

	// skew is the offset of the wall clock in nanoseconds; clockReads counts the calls of wall.
	skew, clockReads atomic.Int64
	moves            atomic.Int64 // changes of the Raft address
}

// memTableBytes makes a participant's store flush about every fifty branches.
const memTableBytes = 16 << 10

func (p *process) wall() time.Time {
	p.clockReads.Add(1)
	return time.Now().Add(time.Duration(p.skew.Load()))
}

// store is a running KV participant.
type store struct {
	kv     *kv.Store
	server *participant.Server
	nodes  *client.Client
	grpc   *rpc.Server
	served sync.WaitGroup
}

// current returns the running node or participant and its disk. The first two are nil if p is down.
func (p *process) current() (*node.Node, *store, *disk) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.node, p.store, p.disk
}

func (p *process) running() bool {
	n, s, _ := p.current()
	return n != nil || s != nil
}

// fatal records that the process wants to exit (P15).
func (p *process) fatal(err error) {
	if errors.Is(err, errCrashed) {
		return
	}
	p.sim.trace(p.host, "stops: %v", err)
	p.exitRequested.Store(true)
}

func (p *process) dialOptions() []rpc.DialOption {
	options := []rpc.DialOption{
		rpc.WithDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return p.sim.net.dial(ctx, p.host, addr)
		}),
	}
	if p.sim.profile.multiplexed {
		options = append(options, rpc.AlwaysMultiplex())
	}
	if !p.sim.profile.multiplexed || !p.sim.isNode(p.host) {
		// An interceptor forces one goroutine per call. Multiplexing nodes run without it to cover the
		// asynchronous path, so they lose calls only when a connection fails.
		options = append(options, rpc.WithInterceptor(p.sim.messages.intercept))
	}
	return options
}

func rpcAddress(host string) string  { return host + ":7001" }
func raftAddress(host string) string { return host + ":7101" }
func httpAddress(host string) string { return host + ":7201" }

// start starts the process. Calls of start, crash and stop must not be concurrent.
func (p *process) start() error {
	latency := p.sim.profile.participantDisk
	if p.sim.isNode(p.host) {
		latency = p.sim.profile.nodeDisk
	}
	d := newDisk(rand.New(rand.NewPCG(p.sim.draw(), 1)), latency)
	p.exitRequested.Store(false)
	var n *node.Node
	var s *store
	var err error
	if p.sim.isNode(p.host) {
		n, err = p.startNode(d)
	} else {
		s, err = p.startParticipant(d)
	}
	if err != nil {
		return fmt.Errorf("start %s: %w", p.host, err)
	}
	p.mu.Lock()
	p.disk, p.node, p.store = d, n, s
	p.mu.Unlock()
	p.sim.trace(p.host, "started")
	return nil
}

func (p *process) clusterConfig(d *disk) cluster.Config {
	sim := p.sim
	cfg := cluster.DefaultConfig()
	cfg.Logger = sim.logger(p.host)
	cfg.NodeID, cfg.DataDir = p.host, filepath.Join(sim.dir, p.host)
	for _, host := range sim.nodeHosts {
		cfg.Peers = append(cfg.Peers, cluster.Peer{ID: host, Address: sim.processes[host].raftAddress()})
	}
	if sim.processes[p.host] == nil { // a temporary member
		cfg.Peers, cfg.Address = nil, p.raftAddress()
	}
	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) { return sim.net.dial(ctx, p.host, addr) }
	cfg.Disk, cfg.Fatal = d.around, p.fatal
	cfg.Wall = p.wall
	cfg.SnapshotThreshold, cfg.SnapshotInterval = sim.profile.snapshotEvery, 5*time.Second
	cfg.TrailingLogs = sim.profile.snapshotEvery / 2
	return cfg
}

func (p *process) nodeConfig(d *disk) node.Config {
	sim := p.sim
	cfg := node.DefaultConfig()
	cfg.Logger = sim.logger(p.host)
	cfg.Cluster = p.clusterConfig(d)
	cfg.Credentials, cfg.Dial = sim.issue(auth.Node.Named(p.host)), p.dialOptions()
	cfg.Retention = node.Retention{Age: sim.profile.retention, Count: 50, Outcomes: 200_000}
	cfg.DiskReserve = 0
	return cfg
}

func (p *process) startNode(d *disk) (*node.Node, error) {
	sim, cfg := p.sim, p.nodeConfig(d)
	var err error
	if cfg.RPCListener, err = sim.net.listen(p.host, rpcAddress(p.host)); err != nil {
		return nil, err
	}
	if cfg.HTTPListener, err = sim.net.listen(p.host, httpAddress(p.host)); err != nil {
		return nil, err
	}
	if cfg.Cluster.Listener, err = sim.net.listen(p.host, p.raftAddress()); err != nil {
		return nil, err
	}
	cfg.Advertise, cfg.HTTPAdvertise = rpcAddress(p.host), httpAddress(p.host)
	return node.Start(cfg)
}

func (p *process) startParticipant(d *disk) (_ *store, err error) {
	sim := p.sim
	log := sim.logger(p.host)
	s := &store{}
	s.kv, err = kv.Open(filepath.Join(sim.dir, p.host+".store"), kv.Options{Name: p.host, Logger: log, Fatal: p.fatal, Sync: d.write, MemTableBytes: memTableBytes})
	if err != nil {
		return nil, err
	}
	creds := sim.issue(auth.Participant.Named(p.host))
	if s.nodes, err = client.New(sim.addresses(), append(p.dialOptions(), rpc.WithCredentials(creds))...); err != nil {
		return nil, err
	}
	cfg := participant.DefaultConfig()
	cfg.Name, cfg.ResourceManager, cfg.Cluster, cfg.Logger = p.host, s.kv, s.nodes, log
	cfg.Credentials, cfg.Guard = creds, access.NewGuard(creds.Self().Identity, creds, log)
	cfg.Guard.Leader = s.nodes
	if s.server, err = participant.Open(context.Background(), cfg); err != nil {
		return nil, err
	}
	l, err := sim.net.listen(p.host, rpcAddress(p.host))
	if err != nil {
		return nil, err
	}
	s.grpc = rpc.NewServer(rpc.ServerOptions{Credentials: creds, Logger: log, Interceptors: []grpc.UnaryServerInterceptor{cfg.Guard.Unary}})
	s.server.Advertise(rpcAddress(p.host))
	pb.RegisterParticipantServer(s.grpc, s.server)
	pb.RegisterKVServer(s.grpc, s.kv)
	s.served.Go(func() { _ = s.grpc.Serve(l) })
	return s, nil
}

// crash simulates kill -9 if sendReset is true, and otherwise a power loss, which peers do not notice.
func (p *process) crash(sendReset bool) {
	n, _, d := p.current()
	if !p.running() {
		return
	}
	d.kill()
	if n != nil {
		n.Replica().Kill(errCrashed)
	}
	p.sim.net.crash(p.host, sendReset)
	p.sim.trace(p.host, "crashed, sendReset=%v", sendReset)
	p.close()
}

// stop shuts the process down gracefully.
func (p *process) stop() {
	if p.running() {
		p.sim.trace(p.host, "stops gracefully")
		p.close()
		p.sim.net.crash(p.host, true)
	}
}

// close stops the node or participant and waits for its goroutines.
func (p *process) close() {
	p.mu.Lock()
	n, s := p.node, p.store
	p.node, p.store = nil, nil
	p.mu.Unlock()
	var err error
	if n != nil {
		err = n.Close()
	}
	if s != nil {
		s.grpc.Stop()
		s.served.Wait()
		s.server.Close()
		err = s.kv.Close()
		_ = s.nodes.Close()
	}
	if err != nil {
		p.sim.trace(p.host, "close: %v", err)
	}
}

// view calls f with the node's state machine if the node is running.
func (p *process) view(f func(*fsm.Machine)) {
	if n, _, _ := p.current(); n != nil {
		n.Replica().View(f)
	}
}

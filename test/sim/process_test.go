package sim

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/participant/resource"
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
	db   *database // nil unless it is an agent; its faults do not affect the database

	disk            atomic.Pointer[disk]
	node            atomic.Pointer[node.Node] // nil unless it is a running node
	store           atomic.Pointer[store]     // nil unless it is a running participant
	exitRequested   atomic.Bool               // set by fatal
	logBlockedUntil atomic.Pointer[time.Time] // see blockingLogger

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

// store is a running participant.
type store struct {
	kv     kv.Store // nil for an agent
	server *agent.Server
	nodes  *client.Client
	grpc   *rpc.Server
	served sync.WaitGroup
}

func (p *process) running() bool { return p.node.Load() != nil || p.store.Load() != nil }

func (p *process) isNode() bool { return p.host[0] == 'n' }

func (p *process) dir() string { return filepath.Join(p.sim.dir, p.host) }

// fatal records that the process wants to exit (P15).
func (p *process) fatal(err error) {
	if errors.Is(err, errCrashed) {
		return
	}
	p.sim.trace(p.host, "stops: %v", err)
	p.exitRequested.Store(true)
}

func (p *process) dialOptions() []rpc.DialOption {
	options := []rpc.DialOption{rpc.WithDialer(p.sim.net.Dialer(p.host))}
	if !p.sim.profile.multiplexed || !p.isNode() {
		// An interceptor forces one goroutine per call. Multiplexing nodes run without it to cover the
		// asynchronous path, so they lose calls only when a connection fails.
		options = append(options, rpc.WithInterceptor(p.sim.messages.intercept))
	}
	return options
}

func rpcAddress(host string) string { return host + ":7001" }

// start starts the process. Calls of start, crash and stop must not be concurrent.
func (p *process) start() error {
	start := p.startParticipant
	latency := p.sim.profile.participantDisk
	if p.isNode() {
		start = p.startNode
		latency = p.sim.profile.nodeDisk
	}
	p.disk.Store(newDisk(p.sim.newRandom(), latency))
	p.exitRequested.Store(false)
	if err := start(); err != nil {
		return fmt.Errorf("start %s: %w", p.host, err)
	}
	p.sim.trace(p.host, "started")
	return nil
}

func (p *process) clusterConfig(d *disk) cluster.Config {
	sim := p.sim
	cfg := cluster.DefaultConfig()
	cfg.Logger = blockingLogger{sim.logger(p.host), p}
	cfg.NodeID = p.host
	cfg.DataDir = p.dir()
	for _, host := range sim.nodeHosts {
		cfg.Peers = append(cfg.Peers, cluster.Peer{ID: host, Address: sim.processes[host].raftAddress()})
	}
	if sim.processes[p.host] == nil { // a temporary member
		cfg.Peers = nil
		cfg.Address = p.raftAddress()
	}
	cfg.Dial = sim.net.Dialer(p.host)
	cfg.Disk = d.around
	cfg.Fatal = p.fatal
	cfg.Wall = p.wall
	cfg.SnapshotThreshold = sim.profile.snapshotEvery
	cfg.SnapshotInterval = 5 * time.Second
	cfg.TrailingLogs = sim.profile.snapshotEvery / 2
	return cfg
}

func (p *process) nodeConfig(d *disk) node.Config {
	sim := p.sim
	cfg := node.DefaultConfig()
	cfg.Logger = sim.logger(p.host)
	cfg.Cluster = p.clusterConfig(d)
	cfg.Credentials = sim.issue(auth.Node.Named(p.host))
	cfg.Dial = p.dialOptions()
	cfg.Retention = node.Retention{Age: sim.profile.retention, Count: 50, Outcomes: 200_000}
	cfg.DiskReserve = 0
	return cfg
}

func (p *process) startNode() error {
	cfg := p.nodeConfig(p.disk.Load())
	listen := p.sim.net.Listen
	cfg.Advertise = rpcAddress(p.host)
	cfg.HTTPAdvertise = p.host + ":7201"
	cfg.RPCListener, cfg.HTTPListener, cfg.Cluster.Listener = listen(cfg.Advertise), listen(cfg.HTTPAdvertise), listen(p.raftAddress())
	n, err := node.Start(cfg)
	if err == nil {
		p.node.Store(n)
	}
	return err
}

func (p *process) startParticipant() (err error) {
	sim := p.sim
	log := sim.logger(p.host)
	s := &store{}
	name := p.host
	var rm resource.Manager
	if p.db != nil {
		name = p.db.name
		rm = p.db.connect(p.host)
	} else {
		ctx := context.WithValue(context.Background(), agent.SimulationKey{}, agent.Simulation{Sync: p.disk.Load().write, MemTableBytes: memTableBytes})
		s.kv, err = kv.Open(ctx, kv.Options{Dir: p.dir(), Work: kv.Operations, Name: p.host, Logger: agent.Slog(log), Fatal: p.fatal})
		if rm = s.kv; err != nil {
			return err
		}
	}
	creds := sim.issue(auth.Participant.Named(name))
	if s.nodes, err = client.New(sim.addresses(), append(p.dialOptions(), rpc.WithCredentials(creds))...); err != nil {
		return err
	}
	cfg := agent.DefaultConfig()
	cfg.Name = name
	cfg.ResourceManager = rm
	cfg.Cluster = s.nodes
	cfg.Logger = log
	cfg.Credentials = creds
	cfg.Guard = access.NewGuard(creds.Self().Identity, creds, log)
	cfg.Guard.Leader = s.nodes
	if s.server, err = agent.Open(context.Background(), cfg); err != nil {
		return err
	}
	l := sim.net.Listen(rpcAddress(p.host))
	s.grpc = rpc.NewServer(rpc.ServerOptions{Credentials: creds, Logger: log, Interceptors: []grpc.UnaryServerInterceptor{cfg.Guard.Unary}})
	pb.RegisterParticipantServer(s.grpc, s.server)
	if s.kv != nil {
		pb.RegisterKVServer(s.grpc, s.kv)
	}
	s.served.Go(func() { _ = s.grpc.Serve(l) })
	p.store.Store(s)
	return nil
}

// crash simulates kill -9 if sendReset is true, and otherwise a power loss, which peers do not notice.
func (p *process) crash(sendReset bool) {
	if !p.running() {
		return
	}
	p.disk.Load().kill()
	if n := p.node.Load(); n != nil {
		n.Replica().Kill(errCrashed)
	}
	p.sim.net.Crash(p.host, sendReset)
	p.sim.trace(p.host, "crashed, sendReset=%v", sendReset)
	p.close()
}

// stop shuts the process down gracefully.
func (p *process) stop() {
	if p.running() {
		p.sim.trace(p.host, "stops gracefully")
		p.close()
		p.sim.net.Crash(p.host, true)
	}
}

// close stops the node or participant and waits for its goroutines.
func (p *process) close() {
	n := p.node.Swap(nil)
	s := p.store.Swap(nil)
	var err error
	if n != nil {
		err = n.Close()
	}
	if s != nil {
		s.grpc.Stop()
		s.served.Wait()
		s.server.Close()
		if s.kv != nil {
			err = s.kv.Close()
		}
		_ = s.nodes.Close()
	}
	if err != nil {
		p.sim.trace(p.host, "close: %v", err)
	}
}

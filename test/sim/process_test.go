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

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// process is one node or participant: it starts, crashes and starts again on
// the same directory.
type process struct {
	world *world
	host  string

	mu    sync.Mutex // guards what follows
	disk  *disk
	node  *node.Node
	party *store
	wish  atomic.Bool // its own Fatal asks for a crash

	// skew is how wrong its wall clock is, in nanoseconds; asked counts who asked it.
	skew, asked atomic.Int64
}

// memTableBytes has a participant's store write a table every fifty branches or so.
const memTableBytes = 16 << 10

// wall is the process's wall clock.
func (p *process) wall() time.Time {
	p.asked.Add(1)
	return time.Now().Add(time.Duration(p.skew.Load()))
}

// store is a participant that runs.
type store struct {
	kv     *kv.Store
	server *participant.Server
	nodes  *client.Client
	grpc   *rpc.Server
	served sync.WaitGroup
}

// current is what runs: a node or a participant, on a disk. Neither is nil unless it is down.
func (p *process) current() (*node.Node, *store, *disk) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.node, p.party, p.disk
}

func (p *process) running() bool {
	n, y, _ := p.current()
	return n != nil || y != nil
}

// fatal is the end that a process decides on for itself (P15).
func (p *process) fatal(err error) {
	if errors.Is(err, errCrashed) {
		return
	}
	p.world.trace(p.host, "stops: %v", err)
	p.wish.Store(true)
}

func (p *process) dialOptions() []rpc.DialOption {
	options := []rpc.DialOption{
		rpc.WithDialer(func(ctx context.Context, addr string) (net.Conn, error) { return p.world.net.dial(ctx, p.host, addr) }),
	}
	if p.world.profile.carried {
		options = append(options, rpc.CarryEverything())
	}
	if !p.world.profile.carried || !p.world.isNode(p.host) {
		// Calls that pass an interceptor have a goroutine each: a leader whose calls
		// share streams has none, and loses messages with its connections alone.
		options = append(options, rpc.WithInterceptor(p.world.messages.intercept))
	}
	return options
}

func rpcAddress(host string) string  { return host + ":7001" }
func raftAddress(host string) string { return host + ":7101" }
func httpAddress(host string) string { return host + ":7201" }

// start, crash and stop have one caller at a time, and do not hold the lock
// while they wait.
func (p *process) start() error {
	usual := p.world.profile.participantDisk
	if p.world.isNode(p.host) {
		usual = p.world.profile.nodeDisk
	}
	d := newDisk(rand.New(rand.NewPCG(p.world.draw(), 1)), usual)
	p.wish.Store(false)
	var n *node.Node
	var y *store
	var err error
	if p.world.isNode(p.host) {
		n, err = p.startNode(d)
	} else {
		y, err = p.startParty(d)
	}
	if err != nil {
		return fmt.Errorf("start %s: %w", p.host, err)
	}
	p.mu.Lock()
	p.disk, p.node, p.party = d, n, y
	p.mu.Unlock()
	p.world.trace(p.host, "started")
	return nil
}

// clusterConfig is that of a node on its own host and directory.
func (p *process) clusterConfig(d *disk) cluster.Config {
	w := p.world
	cfg := cluster.DefaultConfig()
	cfg.Logger = w.logger(p.host)
	cfg.NodeID, cfg.DataDir = p.host, filepath.Join(w.dir, p.host)
	for _, host := range w.nodeHosts {
		cfg.Peers = append(cfg.Peers, cluster.Peer{ID: host, Address: raftAddress(host)})
	}
	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) { return w.net.dial(ctx, p.host, addr) }
	cfg.Disk, cfg.Fatal = d.around, p.fatal
	cfg.Wall = p.wall
	cfg.SnapshotThreshold, cfg.SnapshotInterval = w.profile.snapshotEvery, 5*time.Second
	cfg.TrailingLogs = w.profile.snapshotEvery / 2
	return cfg
}

func (p *process) startNode(d *disk) (*node.Node, error) {
	w := p.world
	cfg := node.DefaultConfig()
	cfg.Logger = w.logger(p.host)
	cfg.Cluster = p.clusterConfig(d)
	cfg.Dial = p.dialOptions()
	cfg.Retention = node.Retention{Age: w.profile.retention, Count: 50, Outcomes: 200_000}
	cfg.DiskReserve = 0
	var err error
	if cfg.RPCListener, err = w.net.listen(p.host, rpcAddress(p.host)); err != nil {
		return nil, err
	}
	if cfg.HTTPListener, err = w.net.listen(p.host, httpAddress(p.host)); err != nil {
		return nil, err
	}
	if cfg.Cluster.Listener, err = w.net.listen(p.host, raftAddress(p.host)); err != nil {
		return nil, err
	}
	cfg.Advertise, cfg.HTTPAdvertise = rpcAddress(p.host), httpAddress(p.host)
	return node.Start(cfg)
}

func (p *process) startParty(d *disk) (_ *store, err error) {
	w := p.world
	log := w.logger(p.host)
	y := &store{}
	y.kv, err = kv.Open(filepath.Join(w.dir, p.host+".store"), kv.Options{Name: p.host, Logger: log, Fatal: p.fatal, Sync: d.write, MemTableBytes: memTableBytes})
	if err != nil {
		return nil, err
	}
	if y.nodes, err = client.New(w.addresses(), p.dialOptions()...); err != nil {
		return nil, err
	}
	cfg := participant.DefaultConfig()
	cfg.Name, cfg.ResourceManager, cfg.Cluster, cfg.Logger = p.host, y.kv, y.nodes, log
	if y.server, err = participant.Open(context.Background(), cfg); err != nil {
		return nil, err
	}
	l, err := w.net.listen(p.host, rpcAddress(p.host))
	if err != nil {
		return nil, err
	}
	y.grpc = rpc.NewServer(rpc.ServerOptions{Logger: log})
	pb.RegisterParticipantServer(y.grpc, y.server)
	pb.RegisterKVServer(y.grpc, y.kv)
	y.served.Go(func() { _ = y.grpc.Serve(l) })
	return y, nil
}

// crash ends a process as kill -9 does (told: its connections are reset) or
// as the loss of power does (its peers hear nothing).
func (p *process) crash(told bool) {
	n, _, d := p.current()
	if !p.running() {
		return
	}
	d.kill()
	if n != nil {
		n.Replica().Kill(errCrashed)
	}
	p.world.net.crash(p.host, told)
	p.world.trace(p.host, "crashed, told=%v", told)
	p.close()
}

// stop ends a process in order.
func (p *process) stop() {
	if p.running() {
		p.world.trace(p.host, "stops in order")
		p.close()
		p.world.net.crash(p.host, true)
	}
}

// close ends and joins what runs.
func (p *process) close() {
	p.mu.Lock()
	n, y := p.node, p.party
	p.node, p.party = nil, nil
	p.mu.Unlock()
	var err error
	if n != nil {
		err = n.Close()
	}
	if y != nil {
		y.grpc.Stop()
		y.served.Wait()
		y.server.Close()
		err = y.kv.Close()
		_ = y.nodes.Close()
	}
	if err != nil {
		p.world.trace(p.host, "close: %v", err)
	}
}

// view looks at a node's own state, if it runs.
func (p *process) view(f func(*fsm.Machine)) {
	if n, _, _ := p.current(); n != nil {
		n.Replica().View(f)
	}
}

package demo

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
)

// The participants of every booking.
const (
	seats    = "seats"
	payments = "payments"
	profiles = "profiles"
)

var participants = []string{seats, payments, profiles}

// cluster is three coordinator nodes and three participants, each a child process.
type cluster struct {
	processes []*process // the nodes n1, n2 and n3, and then the participants
	nodes     *localcluster.Cluster
	client    *client.Client
	stores    map[string]*store // by participant
	relays    *localcluster.Relays
	started   sync.WaitGroup // done when processes is complete
	closers   []func() error
	bookings  atomic.Int64 // number of the latest booking
}

// startCluster starts all processes with their data and logs in dir, waits for a leader and stores the initial
// balances. On success the caller must call close.
func startCluster(ctx context.Context, o Options, dir string) (*cluster, error) {
	c := &cluster{stores: map[string]*store{}}
	if err := c.start(ctx, o, dir); err != nil {
		return nil, errors.Join(err, c.close())
	}
	return c, nil
}

func (c *cluster) start(ctx context.Context, o Options, dir string) (err error) {
	c.started.Add(1)
	defer c.started.Done()
	c.relays = localcluster.NewRelays(c.pids)
	cfg := localcluster.Config{Binary: o.Binary, Dir: dir, Nodes: 3, Participants: participants}
	if localcluster.CanCutOff {
		cfg.Proxy = c.relays.Listen
	}
	if c.nodes, err = localcluster.Start(ctx, cfg); err != nil {
		return err
	}
	c.closers = append(c.closers, c.nodes.Close)
	if c.client, err = c.nodes.Client(); err != nil {
		return err
	}
	c.closers = append(c.closers, c.client.Close)

	for _, n := range c.nodes.Nodes {
		c.processes = append(c.processes, &process{Process: n.Process, name: n.ID, address: n.RPC, relays: c.relays})
	}
	for _, name := range participants {
		p := c.nodes.Participants[name]
		c.processes = append(c.processes, &process{Process: p.Process, name: name, address: p.Endpoint, relays: c.relays})
		c.stores[name] = &store{participant: name, client: c.client}
		if err := c.stores[name].load(ctx, initialBalances(name)); err != nil {
			return fmt.Errorf("load %s: %w", name, err)
		}
	}
	return nil
}

// close stops all processes.
func (c *cluster) close() (err error) {
	c.relays.HealAll() // so that they can shut down cleanly
	for _, closer := range slices.Backward(c.closers) {
		err = errors.Join(err, closer())
	}
	c.relays.Close()
	return err
}

// pids returns the current id of each process, by its name.
func (c *cluster) pids() map[string]int {
	c.started.Wait()
	pids := map[string]int{}
	for _, p := range c.processes {
		pids[p.name] = p.PID()
	}
	return pids
}

// leader waits until a leader is ready and returns it.
func (c *cluster) leader(ctx context.Context) (*process, error) {
	n, err := c.nodes.AwaitLeader(ctx)
	if err != nil {
		return nil, err
	}
	return c.process(n.ID)
}

func (c *cluster) process(name string) (*process, error) {
	for _, p := range c.processes {
		if p.name == name {
			return p, nil
		}
	}
	return nil, rpc.Errorf(rpc.ReasonNotFound, "there is no process %q", name)
}

// process is a node or a participant.
type process struct {
	*localcluster.Process
	name, address string
	relays        *localcluster.Relays
	fault         string // caused by the console; guarded by controls.mu
}

// restart starts a killed process on its data and returns when it accepts connections.
func (p *process) restart(ctx context.Context) error {
	if err := p.Start(); err != nil {
		return err
	}
	return localcluster.Poll(ctx, func() bool {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", p.address)
		return err == nil && conn.Close() == nil
	})
}

// The faults of a process, as the console displays them.
const (
	killed = "killed"
	paused = "paused"  // its connections stay open, but it does not respond
	cutOff = "cut off" // from all other processes and from the clients
)

func (p *process) startFault(fault string) error {
	switch fault {
	case killed:
		return p.Kill()
	case paused:
		return p.Pause()
	case cutOff:
		if !localcluster.CanCutOff {
			return errors.New("cannot cut off a process in a cluster without relays")
		}
		p.relays.Cut(p.name)
		return nil
	}
	return rpc.FieldErrorf("fault", "killed, paused, cut off or empty", "%.32q", fault)
}

func (p *process) endFault(ctx context.Context, fault string) error {
	switch fault {
	case killed:
		return p.restart(ctx)
	case paused:
		return p.Resume()
	case cutOff:
		p.relays.Heal(p.name)
	}
	return nil
}

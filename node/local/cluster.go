package local

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// stopGrace is how long Close waits for a child to exit after SIGTERM.
const stopGrace = 10 * time.Second

// Config configures a Cluster.
type Config struct {
	// Binary is the concordat program, Dir an existing folder for all data and logs.
	Binary, Dir string
	// Nodes is the number of coordinator nodes. Participants lists the participants by name; each is a KV store
	// unless it has an entry in Databases.
	Nodes        int
	Participants []string
	Databases    map[string]Database
	// ServerArgs and ParticipantArgs are added to each command line.
	ServerArgs, ParticipantArgs []string
	// Insecure turns TLS and access control off.
	Insecure bool
	// Env is added to the children's environment.
	Env []string
	// Relayed routes all connections to the children through relays in this process, so that Cut works. It
	// requires Linux.
	Relayed bool
	// Place, if set, returns where the named child runs. By default all children listen on loopback.
	Place func(child string) Place
}

// Database configures a participant that is an agent for an external database or service.
type Database struct {
	// Kind is the subcommand of 'concordat participant', such as postgres or mysql.
	Kind, DSN string
	// Args are added to the agent's command line.
	Args []string
}

// Place describes the network location of a child.
type Place struct {
	// Host is the IP address to listen on. No other child may use it.
	Host string
	// Prefix is prepended to the command line, as in "nsenter --net=…". It must exec the child without forking.
	Prefix []string
	// Args are added to its command line.
	Args []string
}

// Node is one coordinator node.
type Node struct {
	*Process
	// RPC, HTTP and Raft are the listen addresses.
	ID, RPC, HTTP, Raft string
	// Front is the advertised gRPC address: RPC, or the address of its relay.
	Front string
}

// Participant is a participant process.
type Participant struct {
	*Process
	Endpoint string // listen address
	Data     string // data directory of a KV participant
}

// Cluster is a set of node and participant processes.
type Cluster struct {
	Nodes        []*Node
	Participants map[string]*Participant
	// Credentials holds the CA and the credentials of all children. It is empty if Config.Insecure is set.
	Credentials  auth.Directory
	cfg          Config
	relays       *relays // unused unless Relayed
	reservations reservations
}

// Start starts the nodes and participants and waits until they are ready or ctx is done. On error it stops all
// of them.
func Start(ctx context.Context, cfg Config) (*Cluster, error) {
	c, err := Plan(cfg)
	if err != nil {
		return nil, err
	}
	for _, p := range c.Processes() {
		err = errors.Join(err, p.Start())
	}
	if err == nil {
		err = c.Ready(ctx)
	}
	if err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// CredentialsIn returns the credentials directory of a cluster with the given Config.Dir.
func CredentialsIn(dir string) auth.Directory {
	return auth.Directory(filepath.Join(dir, "credentials"))
}

// Plan creates the CA and chooses ports and command lines without starting any process.
func Plan(cfg Config) (*Cluster, error) {
	if cfg.Relayed && runtime.GOOS != "linux" {
		return nil, errors.New("relays require Linux to find the process that opened a connection")
	}
	var creds auth.Directory
	if !cfg.Insecure {
		creds = CredentialsIn(cfg.Dir)
		if err := creds.Create(); err != nil {
			return nil, err
		}
	}
	cfg.Env = append([]string{auth.Variable + "=" + string(creds)}, cfg.Env...)
	free, reserved, err := reserveAddresses(3*cfg.Nodes + len(cfg.Participants))
	if err != nil {
		return nil, err
	}
	next := func(child, port string) (address string) {
		if cfg.Place != nil {
			return net.JoinHostPort(cfg.Place(child).Host, port)
		}
		address, free = free[0], free[1:]
		return address
	}
	c := &Cluster{Participants: map[string]*Participant{}, Credentials: creds, cfg: cfg, reservations: reserved}
	for i := range cfg.Nodes {
		id := fmt.Sprintf("n%d", i+1)
		c.Nodes = append(c.Nodes, &Node{ID: id, RPC: next(id, "7001"), HTTP: next(id, "7201"), Raft: next(id, "7101")})
	}
	for _, name := range cfg.Participants {
		c.Participants[name] = &Participant{Endpoint: next(name, "7301"), Data: filepath.Join(cfg.Dir, name)}
	}
	c.relays = newRelays(c.originOf)
	err = c.commandLines()
	close(c.relays.planned)
	if err != nil {
		reserved.close()
		return nil, errors.Join(err, c.relays.close())
	}
	return c, nil
}

// commandLines creates the Process of each child and, if Relayed, a relay for each advertised address.
func (c *Cluster) commandLines() error {
	front := func(child, address string) (string, error) {
		if !c.cfg.Relayed {
			return address, nil
		}
		return c.relays.listen(child, address)
	}
	var peers []string
	for _, n := range c.Nodes {
		raft, err := front(n.ID, n.Raft)
		if err != nil {
			return err
		}
		peers = append(peers, n.ID+"="+raft)
		if n.Front, err = front(n.ID, n.RPC); err != nil {
			return err
		}
	}
	for _, n := range c.Nodes {
		args := []string{
			"server", "--id", n.ID, "--data-dir", filepath.Join(c.cfg.Dir, n.ID), "--peers", strings.Join(peers, ","),
			"--listen", n.RPC, "--raft-listen", n.Raft, "--http-listen", n.HTTP,
		}
		if n.Front != n.RPC {
			args = append(args, "--advertise", n.Front)
		}
		n.Process = c.process(n.ID, append(args, c.cfg.ServerArgs...))
	}
	for _, name := range c.cfg.Participants {
		p := c.Participants[name]
		db, hasDatabase := c.cfg.Databases[name]
		if !hasDatabase {
			db = Database{Kind: "kv", Args: []string{"--data-dir", p.Data}}
		}
		args := append([]string{
			"participant", db.Kind, "--name", name, "--listen", p.Endpoint, "--nodes", strings.Join(c.Addresses(), ","),
		}, db.Args...)
		address, err := front(name, p.Endpoint)
		if err != nil {
			return err
		}
		if address != p.Endpoint {
			args = append(args, "--advertise", address)
		}
		p.Process = c.process(name, append(args, c.cfg.ParticipantArgs...))
		if hasDatabase {
			p.env = append(slices.Clip(p.env), "CONCORDAT_DSN="+db.DSN) // not a flag: other users can read the command line
		}
	}
	return nil
}

// process returns the Process of a child, with Config.Place applied.
func (c *Cluster) process(name string, args []string) *Process {
	if c.cfg.Insecure {
		args = append(args, "--insecure")
	}
	p := NewProcess(name, c.cfg.Binary, c.cfg.Dir, args, c.cfg.Env)
	if c.cfg.Place != nil {
		place := c.cfg.Place(name)
		p.prefix, p.args = place.Prefix, append(p.args, place.Args...)
	}
	return p
}

// originOf returns the name of the child that opened conn, or "" if no child did.
func (c *Cluster) originOf(conn net.Conn) string {
	var pids []int
	names := map[int]string{}
	for _, p := range c.Processes() {
		if pid := p.PID(); pid != 0 {
			pids = append(pids, pid)
			names[pid] = p.Name
		}
	}
	return names[originPID(conn, pids)]
}

// Cut partitions a child from the other children and from all clients that use a relay. Its listen addresses
// (RPC, HTTP, Endpoint) remain reachable. Cut returns an error unless Config.Relayed is set.
func (c *Cluster) Cut(child string) error {
	if !c.cfg.Relayed {
		return errors.New("cannot cut off a process in a cluster without relays")
	}
	c.relays.cut(child)
	return nil
}

// Heal undoes Cut. Data sent to or by the child during the partition is lost.
func (c *Cluster) Heal(child string) { c.relays.heal(child) }

// Ports lie below the ephemeral range, so that no outgoing connection uses the port of a child that is down.
const lowestPort, highestPort = 10_000, 32_000

// reservations are UDP sockets that stop other clusters from choosing the same port numbers.
type reservations []net.PacketConn

func (r reservations) close() {
	for _, port := range r {
		_ = port.Close()
	}
}

// reserveAddresses returns n free loopback addresses. The children cannot choose their own, because each needs
// all addresses at startup. Holding the UDP port of the same number reserves an address while its child is not
// listening.
func reserveAddresses(n int) (addresses []string, reserved reservations, err error) {
	for tries := 0; len(addresses) < n; tries++ {
		address := fmt.Sprintf("127.0.0.1:%d", lowestPort+rand.N(highestPort-lowestPort))
		reservation, err := net.ListenPacket("udp", address)
		if err == nil {
			var l net.Listener
			if l, err = net.Listen("tcp", address); err == nil {
				_ = l.Close()
				addresses, reserved = append(addresses, address), append(reserved, reservation)
				continue
			}
			_ = reservation.Close()
		}
		if tries > 100*n {
			reserved.close()
			return nil, nil, fmt.Errorf("find a free port: %w", err)
		}
	}
	return addresses, reserved, nil
}

// Addresses returns the advertised gRPC addresses of the nodes.
func (c *Cluster) Addresses() []string {
	list := make([]string, len(c.Nodes))
	for i, n := range c.Nodes {
		list[i] = n.Front
	}
	return list
}

// URL returns the base URL of a node's HTTP interface.
func (c *Cluster) URL(n *Node) string {
	if c.cfg.Insecure {
		return "http://" + n.HTTP
	}
	return "https://" + n.HTTP
}

// Admin returns the credentials of an operator, or nil if Config.Insecure is set.
func (c *Cluster) Admin() (*auth.Credentials, error) {
	if c.cfg.Insecure {
		return nil, nil
	}
	return auth.Find(string(c.Credentials))
}

// Client returns a new client with the credentials of Admin. The caller must close it.
func (c *Cluster) Client() (*client.Client, error) {
	creds, err := c.Admin()
	if err != nil {
		return nil, err
	}
	return client.New(c.Addresses(), rpc.WithCredentials(creds))
}

// Ready waits until a leader is serving and every participant is registered.
func (c *Cluster) Ready(ctx context.Context) error {
	cl, err := c.Client()
	if err != nil {
		return err
	}
	defer cl.Close()
	return c.waitUntil(ctx, "the cluster and its participants are ready", func(ctx context.Context) bool {
		list, err := cl.ListParticipants(ctx)
		active := 0
		for _, p := range list {
			if _, ours := c.Participants[p.GetName()]; ours && p.GetState() == "active" {
				active++
			}
		}
		return err == nil && active == len(c.Participants)
	})
}

// waitUntil polls until ok returns true or ctx is done. It fails immediately if a child has crashed.
func (c *Cluster) waitUntil(ctx context.Context, what string, ok func(context.Context) bool) error {
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for {
		try, cancel := context.WithTimeout(ctx, time.Second)
		done := ok(try)
		cancel()
		if done {
			return nil
		}
		for _, p := range c.Processes() {
			if err := p.Crashed(); err != nil {
				return err
			}
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("waiting until %s: %w", what, ctx.Err())
		case <-tick.C:
		}
	}
}

// Processes returns the nodes, followed by the participants.
func (c *Cluster) Processes() []*Process {
	var list []*Process
	for _, n := range c.Nodes {
		list = append(list, n.Process)
	}
	for _, name := range c.cfg.Participants {
		list = append(list, c.Participants[name].Process)
	}
	return list
}

// leaderTimeout bounds the status requests of Leader, because a paused node never responds.
const leaderTimeout = 500 * time.Millisecond

// Leader returns the node that reports being the ready leader in the highest term, or nil.
func (c *Cluster) Leader(ctx context.Context) *Node {
	cl, err := c.Client()
	if err != nil {
		return nil
	}
	defer cl.Close()
	ctx, cancel := context.WithTimeout(ctx, leaderTimeout)
	defer cancel()
	statuses := make([]*pb.StatusResponse, len(c.Nodes))
	var wg sync.WaitGroup
	for i, n := range c.Nodes {
		if n.Running() {
			wg.Go(func() { statuses[i], _ = cl.Status(ctx, n.RPC) }) // on error, it is not the leader
		}
	}
	wg.Wait()
	var leader *Node
	var term uint64
	for i, st := range statuses {
		if st.GetReady() && st.GetTerm() >= term {
			leader, term = c.Nodes[i], st.GetTerm()
		}
	}
	return leader
}

// AwaitLeader waits until a leader is ready and returns it.
func (c *Cluster) AwaitLeader(ctx context.Context) (*Node, error) {
	var leader *Node
	err := c.waitUntil(ctx, "a leader is ready", func(ctx context.Context) bool {
		leader = c.Leader(ctx)
		return leader != nil
	})
	return leader, err
}

// StateHashes returns the state hash of every running node. It retries until all report the same index, so the
// cluster must be idle.
func (c *Cluster) StateHashes(ctx context.Context) (map[string]*pb.StateHashResponse, error) {
	cl, err := c.Client()
	if err != nil {
		return nil, err
	}
	defer cl.Close()
	var hashes map[string]*pb.StateHashResponse
	err = c.waitUntil(ctx, "all nodes have applied the same index", func(ctx context.Context) bool {
		hashes = map[string]*pb.StateHashResponse{}
		index := uint64(0)
		for _, n := range c.Nodes { // a node that has just started reports index 0
			if !n.Running() {
				continue
			}
			h, err := cl.StateHash(ctx, n.RPC)
			if err != nil || (len(hashes) > 0 && h.GetIndex() != index) {
				return false
			}
			index = h.GetIndex()
			hashes[n.ID] = h
		}
		return true
	})
	return hashes, err
}

// Close stops all running children. It returns an error if any of them does not exit cleanly.
func (c *Cluster) Close() error {
	list := c.Processes()
	errs := make([]error, len(list))
	var wg sync.WaitGroup
	for i, p := range list {
		wg.Go(func() { errs[i] = p.Stop(stopGrace) })
	}
	wg.Wait()
	c.reservations.close()
	return errors.Join(append(errs, c.relays.close())...)
}

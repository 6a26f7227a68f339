package main

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/kvop"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/bench/noop"
	"github.com/concordat-tx/concordat/test/certs"
)

const (
	payloadBytes = 64      // of each branch for a participant that does nothing
	distinctKeys = 100_000 // used in turn, so that no transaction waits for a lock
	hotKeys      = 4
)

// cluster is three nodes with clients of each.
type cluster struct {
	*local.Cluster
	clients [][]*client.Client // by node
	leader  int                // index of the node that leads
	others  []*local.Process
}

// startCluster starts nodes and KV participants.
func (s *testbed) startCluster(ctx context.Context, participants []string, serverArgs ...string) (*cluster, error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	certs.CopyCA(local.CredentialsIn(s.dir))
	started, err := local.Start(ctx, local.Config{
		Insecure: s.insecure,
		Binary:   s.binary, Dir: s.dir, Nodes: nodes, Participants: participants, ServerArgs: append([]string{"--pprof"}, serverArgs...),
	})
	if err != nil {
		return nil, err
	}
	s.atEnd(started.Close)
	c := &cluster{Cluster: started}
	for _, p := range started.Participants {
		c.others = append(c.others, p.Process)
	}
	for _, n := range c.Nodes {
		clients, err := s.connect([]string{n.RPC}, n.RPC)
		if err != nil {
			return nil, err
		}
		c.clients = append(c.clients, clients)
	}
	return c, c.findLeader(ctx)
}

// connect makes clients of some nodes. If only is set, they call no other node.
func (s *testbed) connect(addresses []string, only string) (list []*client.Client, err error) {
	var options []rpc.DialOption
	if s.insecure {
		options = append(options, rpc.WithCredentials(nil))
	}
	if s.base != "" {
		options = append(options, rpc.WithInterceptor(unaryOnly))
	}
	if only != "" {
		options = append(options, rpc.WithDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return (&net.Dialer{}).DialContext(ctx, "tcp", only)
		}))
	}
	for range connections {
		c, err := client.New(addresses, options...)
		if err != nil {
			return nil, err
		}
		s.atEnd(c.Close)
		list = append(list, c)
	}
	return list, nil
}

// unaryOnly disables multiplexing, whose protocol may differ in another tree. A call with an option is never multiplexed.
func unaryOnly(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	return invoke(ctx, method, req, reply, cc, append(opts, grpc.EmptyCallOption{})...)
}

func (c *cluster) findLeader(ctx context.Context) error {
	leader, err := c.AwaitLeader(ctx)
	c.leader = slices.Index(c.Nodes, leader)
	return err
}

func (c *cluster) atLeader() []*client.Client   { return c.clients[c.leader] }
func (c *cluster) atFollower() []*client.Client { return c.clients[(c.leader+1)%nodes] }

// startNoops starts a process with no-op participants, and waits until the
// cluster reaches them.
func (s *testbed) startNoops(ctx context.Context, c *cluster, names ...string) (*local.Process, error) {
	free, err := freeAddresses(len(names))
	if err != nil {
		return nil, err
	}
	p, err := s.startSelf(names[0], noop.Role, "-name", strings.Join(names, ","), "-listen", strings.Join(free, ","),
		"-nodes", strings.Join(c.Addresses(), ","), fmt.Sprint("-insecure=", s.insecure))
	if err != nil {
		return nil, err
	}
	return p, c.awaitReachable(ctx, names...)
}

func (c *cluster) awaitReachable(ctx context.Context, names ...string) error {
	return until(ctx, "the participants are reachable", func(ctx context.Context) (bool, error) {
		list, err := c.atLeader()[0].ListParticipants(ctx)
		reached := 0
		for _, p := range list {
			if p.GetReachable() && slices.Contains(names, p.GetName()) {
				reached++
			}
		}
		return reached == len(names), err
	})
}

// unfinished returns how many transactions the leader has not finished.
func (c *cluster) unfinished(ctx context.Context) (int, error) {
	st, err := c.atLeader()[0].Status(ctx, c.Nodes[c.leader].RPC)
	return int(st.GetPreparing() + st.GetDeciding()), err
}

// system submits transactions whose branches depend on the caller and the number.
func (c *cluster) system(name string, clients func() []*client.Client, others func() []int, branches func(caller int, number uint64) []*pb.Branch) *system {
	var processes []*local.Process
	for _, n := range c.Nodes {
		processes = append(processes, n.Process)
	}
	return &system{
		name: name, nodes: pids(processes...), others: others, findLeader: c.findLeader, unfinished: c.unfinished,
		do: func(ctx context.Context, caller int, number uint64) error {
			list := clients()
			r, err := list[caller/callersPerConnection%len(list)].SubmitProto(ctx, &pb.SubmitRequest{Branches: branches(caller, number)})
			if err == nil && r.GetOutcome() != pb.Outcome_COMMIT {
				err = fmt.Errorf("%v: %v", r.GetOutcome(), r.GetReason())
			}
			return err
		},
	}
}

// noopBranches returns the branches of a transaction over no-op participants.
func noopBranches(names []string, size int) func(int, uint64) []*pb.Branch {
	var branches []*pb.Branch
	for _, name := range names {
		branches = append(branches, &pb.Branch{Participant: name, Payload: bytes.Repeat([]byte{'x'}, size)})
	}
	return func(int, uint64) []*pb.Branch { return branches }
}

var noopPair = []string{"noop-1", "noop-2"}

// startConcordat starts one cluster with no-op participants and KV participants.
func startConcordat(ctx context.Context, s *testbed) ([]*system, error) {
	kv := [2]string{"accounts", "payments"}
	c, err := s.startCluster(ctx, kv[:])
	if err != nil {
		return nil, err
	}
	var noops []*local.Process
	for _, name := range noopPair {
		p, err := s.startNoops(ctx, c, name)
		if err != nil {
			return nil, err
		}
		noops = append(noops, p)
	}
	transfer := func(key string) []*pb.Branch {
		add := func(name string, delta int64) *pb.Branch {
			return &pb.Branch{Participant: name, Payload: kvop.Encode([]kvop.Op{{Kind: kvop.Add, Key: key, Delta: delta}})}
		}
		return []*pb.Branch{add(kv[0], 1), add(kv[1], -1)}
	}
	distinct := func(_ int, number uint64) []*pb.Branch {
		return transfer(fmt.Sprintf("account/%06d", number%distinctKeys))
	}
	hot := func(caller int, _ uint64) []*pb.Branch { return transfer(fmt.Sprintf("hot/%d", caller%hotKeys)) }
	own, contended := c.system("concordat-kv-own", c.atLeader, pids(c.others...), hot), c.system("concordat-kv-hot", c.atLeader, pids(c.others...), hot)
	own.fixedClients, contended.fixedClients = hotKeys, 64
	return []*system{
		c.system("concordat", c.atLeader, pids(noops...), noopBranches(noopPair, payloadBytes)),
		c.system("concordat-follower", c.atFollower, pids(noops...), noopBranches(noopPair, payloadBytes)),
		c.system("concordat-kv", c.atLeader, pids(c.others...), distinct),
		own, contended,
	}, nil
}

// startScale starts one cluster with 64 no-op participants. Its systems are
// transactions with more branches, and with larger payloads.
func startScale(ctx context.Context, s *testbed) (systems []*system, err error) {
	c, err := s.startCluster(ctx, nil)
	if err != nil {
		return nil, err
	}
	var names []string
	for i := range fsm.MaxBranches {
		names = append(names, fmt.Sprintf("noop-%02d", i+1))
	}
	p, err := s.startNoops(ctx, c, names...)
	if err != nil {
		return nil, err
	}
	for branches := 2; branches <= fsm.MaxBranches; branches *= 2 {
		systems = append(systems, c.system(fmt.Sprintf("%d branches of 64 B", branches), c.atLeader, pids(p), noopBranches(names[:branches], payloadBytes)))
	}
	for size := 256; size <= fsm.MaxPayloadBytes; size *= 4 {
		systems = append(systems, c.system(fmt.Sprintf("2 branches of %d B", size), c.atLeader, pids(p), noopBranches(names[:2], size)))
	}
	return systems, nil
}

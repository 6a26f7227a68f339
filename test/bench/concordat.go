package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/bench/noop"
	"github.com/concordat-tx/concordat/test/support/certs"
)

const (
	payloadBytes = 64      // of each branch for a participant that does nothing
	distinctKeys = 100_000 // used in turn, so that no transaction waits for a lock
	hotKeys      = 4
)

// cluster is three nodes with clients of each.
type cluster struct {
	*localcluster.Cluster
	bed           *testbed
	clients       [][]*client.Client      // by node
	leader        int                     // index of the node that leads
	nodes, others []*localcluster.Process // others are the participants of its configuration
}

// startCluster starts three nodes and the participants of cfg.
func (s *testbed) startCluster(ctx context.Context, cfg localcluster.Config) *cluster {
	// Each database adds about twenty logins to the start, which take most of a second on two cores.
	ctx, cancel := context.WithTimeout(ctx, startTimeout+time.Duration(len(cfg.Databases))*time.Second)
	defer cancel()
	certs.CopyCA(localcluster.CredentialsIn(s.dir))
	cfg.Binary = s.Binary
	cfg.Dir = s.dir
	cfg.Nodes = nodes
	cfg.Insecure = s.insecure
	cfg.AgentsInNodes = s.agentsInNodes
	c := &cluster{Cluster: must(localcluster.Start(ctx, cfg)), bed: s}
	s.atEnd(c.Close)
	for _, p := range c.Participants {
		c.others = append(c.others, p.Process)
	}
	for _, n := range c.Nodes {
		c.nodes = append(c.nodes, n.Process)
		c.clients = append(c.clients, s.connectTo(n))
	}
	c.findLeader(ctx)
	c.awaitReachable(ctx, cfg.Participants...)
	return c
}

// connectTo makes clients that reach only one node.
func (s *testbed) connectTo(n *localcluster.Node) []*client.Client {
	return s.connect([]string{n.RPC}, rpc.WithDialer(func(ctx context.Context, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "tcp", n.RPC)
	}))
}

// connect makes clients of some nodes.
func (s *testbed) connect(addresses []string, options ...rpc.DialOption) (list []*client.Client) {
	if s.insecure {
		options = append(options, rpc.WithCredentials(nil))
	}
	for range connections {
		c := must(client.New(addresses, options...))
		s.atEnd(c.Close)
		list = append(list, c)
	}
	return list
}

func (c *cluster) findLeader(ctx context.Context) {
	cl := must(c.Client())
	defer cl.Close()
	until(ctx, "a node leads", func(ctx context.Context) (bool, error) { // polls more often than AwaitLeader
		c.leader = slices.Index(c.Nodes, c.AskForLeader(ctx, cl))
		return c.leader >= 0, nil
	})
}

func (c *cluster) atLeader() []*client.Client   { return c.clients[c.leader] }
func (c *cluster) atFollower() []*client.Client { return c.clients[(c.leader+1)%nodes] }

// startNoops starts a process with no-op participants, and waits until the cluster reaches them.
func (c *cluster) startNoops(ctx context.Context, names ...string) *localcluster.Process {
	p := c.bed.start(names[0], must(os.Executable()), noop.Role, "-listen", strings.Join(c.bed.freeAddresses(len(names)), ","),
		"-name", strings.Join(names, ","), "-dir", c.bed.dir, "-nodes", strings.Join(c.Addresses(), ","), fmt.Sprint("-insecure=", c.bed.insecure))
	c.awaitReachable(ctx, names...)
	return p
}

// startNoopPair starts the participants of noopPair, each in its own process.
func (c *cluster) startNoopPair(ctx context.Context) []*localcluster.Process {
	return []*localcluster.Process{c.startNoops(ctx, noopPair[0]), c.startNoops(ctx, noopPair[1])}
}

func (c *cluster) awaitReachable(ctx context.Context, names ...string) {
	until(ctx, "the participants are reachable", func(ctx context.Context) (bool, error) {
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
	for i, n := range c.Nodes {
		if !n.Running() {
			continue
		}
		if st, err := c.clients[i][0].Status(ctx, n.RPC); err == nil && st.GetReady() {
			return int(st.GetPreparing() + st.GetDeciding()), nil
		}
	}
	return 0, errors.New("no node leads")
}

// system submits transactions whose branches depend on the caller and the number.
func (c *cluster) system(name string, clients func() []*client.Client, others func() []int, branches func(caller int, number uint64) []*pb.Branch) *system {
	s := &system{name: name, nodes: pids(c.nodes...), others: others, findLeader: c.findLeader, unfinished: c.unfinished}
	s.do = func(ctx context.Context, caller int, number uint64) error {
		r, err := clients()[caller/callersPerConnection%connections].Submit(ctx, &pb.SubmitRequest{Branches: branches(caller, number), Wait: s.wait})
		if err == nil && r.GetOutcome() != pb.Outcome_COMMIT {
			err = fmt.Errorf("%v: %v", r.GetOutcome(), r.GetReason())
		}
		return err
	}
	return s
}

// noopBranches returns the branches of a transaction over no-op participants.
func noopBranches(names []string, size int) func(int, uint64) []*pb.Branch {
	var branches []*pb.Branch
	for _, name := range names {
		branches = append(branches, &pb.Branch{Participant: name, Payload: []byte(`"` + strings.Repeat("x", size-2) + `"`)})
	}
	return func(int, uint64) []*pb.Branch { return branches }
}

var noopPair = []string{"noop-1", "noop-2"}

// library returns a client of sdk/go.
func (c *cluster) library(nodes ...*localcluster.Node) *concordat.Client {
	config := concordat.Config{Credentials: localcluster.CredentialsIn(c.bed.dir).File(auth.Admin)}
	for _, n := range nodes {
		config.Nodes = append(config.Nodes, c.URL(n))
	}
	client := must(concordat.NewClient(config))
	c.bed.atEnd(func() error { client.Close(); return nil })
	return client
}

// overHTTP submits to the leader through sdk/go.
func (c *cluster) overHTTP(name string, others func() []int, branches func(caller int, number uint64) []*pb.Branch) *system {
	var clients []*concordat.Client // by node
	for _, n := range c.Nodes {
		clients = append(clients, c.library(n))
	}
	s := c.system(name, nil, others, nil)
	s.do = func(ctx context.Context, caller int, number uint64) error {
		var list []concordat.Branch
		for _, b := range branches(caller, number) {
			list = append(list, concordat.Branch{Participant: b.GetParticipant(), Payload: json.RawMessage(b.GetPayload())})
		}
		_, err := clients[c.leader].Submit(ctx, list)
		return err
	}
	return s
}

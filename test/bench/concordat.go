package main

import (
	"context"
	"errors"
	"net"
	"slices"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/certs"
)

// cluster is three nodes with clients of each.
type cluster struct {
	*localcluster.Cluster
	bed     *testbed
	clients [][]*client.Client // by node
	leader  int                // index of the node that leads
	nodes   []*localcluster.Process
}

// startCluster starts three nodes with an agent for each database of cfg.
func (s *testbed) startCluster(ctx context.Context, cfg localcluster.Config) *cluster {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	certs.CopyCA(localcluster.CredentialsIn(s.dir))
	cfg.Binary = s.Binary
	cfg.Dir = s.dir
	cfg.Nodes = nodes
	cfg.AgentsInNodes = true
	c := &cluster{Cluster: must(localcluster.Start(ctx, cfg)), bed: s}
	s.atEnd(c.Close)
	for _, n := range c.Nodes {
		c.nodes = append(c.nodes, n.Process)
		c.clients = append(c.clients, s.connectTo(n))
	}
	c.findLeader(ctx)
	c.awaitReachable(ctx, cfg.Participants...)
	return c
}

// connectTo makes clients that reach only one node.
func (s *testbed) connectTo(n *localcluster.Node) (list []*client.Client) {
	dialer := rpc.WithDialer(func(ctx context.Context, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "tcp", n.RPC)
	})
	for range connections {
		c := must(client.New([]string{n.RPC}, dialer))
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

// changeLeader makes another node lead. A cluster's first leader keeps the agents that registered first, which by chance
// costs a round trip. Every later one uses its own.
func (c *cluster) changeLeader(ctx context.Context) {
	cl := must(c.Client())
	defer cl.Close()
	until(ctx, "another node leads", func(ctx context.Context) (bool, error) {
		_, err := cl.TransferLeadership(ctx, "")
		return true, err
	})
	c.findLeader(ctx)
}

func (c *cluster) atLeader() []*client.Client { return c.clients[c.leader] }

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

// system returns a system with this cluster and other processes. The caller adds its operation.
func (c *cluster) system(name string, others func() []int) *system {
	return &system{name: name, nodes: pids(c.nodes...), others: others, findLeader: c.findLeader, unfinished: c.unfinished}
}

// library returns a client of sdk/go.
func (c *cluster) library() *concordat.Client {
	config := concordat.Config{Credentials: localcluster.CredentialsIn(c.bed.dir).File(auth.Admin)}
	for _, n := range c.Nodes {
		config.Nodes = append(config.Nodes, c.URL(n))
	}
	client := must(concordat.NewClient(config))
	c.bed.atEnd(func() error { client.Close(); return nil })
	return client
}

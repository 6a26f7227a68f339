package client

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/rpc"
)

// withCluster adds the client's cluster, once it is known, to a call's metadata.
func (c *Client) withCluster(ctx context.Context) context.Context {
	if id := c.cluster.Load(); id != nil {
		return metadata.AppendToOutgoingContext(ctx, rpc.ClusterKey, *id)
	}
	return ctx
}

// identify determines the cluster of the configured nodes before the first mutating call. A miscopied or reused
// address may lead to another cluster; that node is not used.
func (c *Client) identify(ctx context.Context) error {
	if c.cluster.Load() != nil {
		return nil
	}
	return retry(ctx, 0, func(ctx context.Context) (*rpc.Error, bool) { return c.tryIdentify(ctx), false })
}

func (c *Client) tryIdentify(ctx context.Context) *rpc.Error {
	statuses := c.statusOf(ctx, []string{c.router.pick()})
	id, e := clusterOf(c.listed, statuses, len(c.listed)/2+1)
	if e != nil { // one node did not suffice, so query all
		statuses = c.statusOf(ctx, c.listed)
		id, e = clusterOf(c.listed, statuses, (len(c.listed)+1)/2)
	}
	if e == nil {
		c.bind(id, statuses)
	}
	return e
}

// bind binds the client to cluster id. It discards the addresses and log indexes of nodes of other clusters.
func (c *Client) bind(id string, statuses []NodeStatus) {
	nodes := slices.Clone(c.listed)
	for _, a := range statuses {
		if a.Err == nil && a.Status.GetClusterId() != id {
			nodes = slices.DeleteFunc(nodes, func(n string) bool { return n == a.Address })
		}
	}
	c.router.reset(nodes)
	for _, a := range statuses {
		if a.Status.GetClusterId() == id {
			c.index.Store(a.Status.GetIndex())
			c.router.update(a.Status)
		}
	}
	c.cluster.Store(&id)
}

// clusterOf returns the cluster with the most listed addresses. An address counts if it responded or if a
// responding node names it as a current or former member. clusterOf fails on a tie and if the count is below
// atLeast.
func clusterOf(listed []string, statuses []NodeStatus, atLeast int) (string, *rpc.Error) {
	members := map[string][]string{}
	var failure error
	for _, a := range statuses {
		id := a.Status.GetClusterId()
		if a.Err != nil {
			failure = a.Err
			continue
		}
		if id == "" {
			failure = rpc.Errorf(rpc.ReasonNotReady, "%s: %s", a.Address, cmp.Or(a.Status.GetWaiting(), "the node has not heard from a leader yet"))
			continue
		}
		named := slices.Concat(members[id], []string{a.Address}, a.Status.GetFormerAddresses())
		for _, n := range a.Status.GetNodes() {
			named = append(named, n.GetRpcAddress())
		}
		// This creates an entry for id even if none of its addresses is in the list.
		members[id] = slices.DeleteFunc(distinct(named), func(address string) bool { return !slices.Contains(listed, address) })
	}
	if len(members) == 0 {
		return "", rpc.FromError(failure)
	}
	ids := slices.SortedFunc(maps.Keys(members), func(a, b string) int { return len(members[b]) - len(members[a]) })
	var found []string
	for _, id := range ids {
		found = append(found, fmt.Sprintf("%s to cluster %s", strings.Join(members[id], ", "), id))
	}
	switch all := strings.Join(found, "; "); {
	case len(ids) > 1 && len(members[ids[0]]) == len(members[ids[1]]):
		return "", rpc.Errorf(rpc.ReasonWrongCluster, "the nodes in the list belong to different clusters, and nothing was sent: %s; remove the nodes of the wrong cluster", all)
	case len(members[ids[0]]) < atLeast:
		return "", rpc.Errorf(rpc.ReasonUnreachable, "too few of the %d nodes in the list responded to identify the cluster, and nothing was sent: %s; remove addresses that cannot be reached from here", len(listed), all)
	}
	return ids[0], nil
}

package client

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/rpc"
)

// named adds the client's cluster, once it is known, to a call's metadata.
func (c *Client) named(ctx context.Context) context.Context {
	if id := c.cluster.Load(); id != nil {
		return metadata.AppendToOutgoingContext(ctx, rpc.ClusterKey, *id)
	}
	return ctx
}

// identify finds out to which cluster the client's nodes belong, before its first call that
// changes something. One of the addresses may lead to another cluster, because it was
// copied or is used again; that node is not used.
func (c *Client) identify(ctx context.Context) error {
	if c.cluster.Load() != nil {
		return nil
	}
	return repeat(ctx, 0, func(ctx context.Context) (*rpc.Error, bool) {
		answers := c.statusOf(ctx, []string{c.route.pick()})
		id, e := clusterOf(c.listed, answers, len(c.listed)/2+1)
		if e != nil { // usually one node names all others
			answers = c.statusOf(ctx, c.listed)
			id, e = clusterOf(c.listed, answers, (len(c.listed)+1)/2)
		}
		if e == nil {
			c.keepTo(id, answers)
		}
		return e, false
	})
}

// keepTo removes the nodes of other clusters from the list and ignores their log
// positions, which mean nothing in this cluster.
func (c *Client) keepTo(id string, answers []NodeStatus) {
	nodes := slices.Clone(c.listed)
	for _, a := range answers {
		if a.Err == nil && a.Status.GetClusterId() != id {
			nodes = slices.DeleteFunc(nodes, func(n string) bool { return n == a.Address })
		}
	}
	c.route.restart(nodes)
	for _, a := range answers {
		if a.Status.GetClusterId() == id {
			c.index.Store(a.Status.GetAppliedIndex())
			c.route.learn(a.Status)
		}
	}
	c.cluster.Store(&id)
}

// clusterOf returns the cluster to which most of the listed addresses belong: they said
// so, or a node that answered names them. It fails if fewer than atLeast of them do.
func clusterOf(listed []string, answers []NodeStatus, atLeast int) (string, *rpc.Error) {
	members := map[string][]string{}
	var failure error
	for _, a := range answers {
		id := a.Status.GetClusterId()
		if a.Err != nil {
			failure = a.Err
			continue
		}
		if id == "" {
			failure = rpc.Errorf(rpc.ReasonNotReady, "%s has not joined its cluster yet", a.Address)
			continue
		}
		named := append(members[id], a.Address)
		for _, n := range a.Status.GetNodes() {
			named = append(named, n.GetRpcAddress())
		}
		// This makes an entry for id even if none of its addresses is in the list.
		members[id] = slices.DeleteFunc(distinct(named), func(address string) bool { return !slices.Contains(listed, address) })
	}
	if len(members) == 0 {
		return "", rpc.FromError(failure)
	}
	var ids, found []string
	for id := range members {
		ids = append(ids, id)
	}
	slices.SortFunc(ids, func(a, b string) int { return len(members[b]) - len(members[a]) })
	for _, id := range ids {
		found = append(found, fmt.Sprintf("%s to cluster %s", strings.Join(members[id], ", "), id))
	}
	switch all := strings.Join(found, "; "); {
	case len(ids) > 1 && len(members[ids[0]]) == len(members[ids[1]]):
		return "", rpc.Errorf(rpc.ReasonWrongCluster, "the nodes in the list belong to different clusters, and nothing was sent: %s; remove those of the wrong one", all)
	case len(members[ids[0]]) < atLeast:
		return "", rpc.Errorf(rpc.ReasonUnreachable, "too few of the %d nodes in the list answer to tell which cluster is meant, and nothing was sent: %s; leave out addresses that cannot be reached from here", len(listed), all)
	}
	return ids[0], nil
}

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
	"github.com/concordat-tx/concordat/rpc/pb"
)

// withCluster adds the client's cluster, once it is known, to a call's metadata.
func (c *Client) withCluster(ctx context.Context) context.Context {
	if value := c.router.clusterValue(); value != "" {
		return metadata.AppendToOutgoingContext(ctx, rpc.ClusterKey, value)
	}
	return ctx
}

// clusterValueOf returns the rpc.ClusterValue of a node, or "" if it has no cluster. st may be nil.
func clusterValueOf(st *pb.StatusResponse) string {
	if st.GetClusterId() == "" {
		return ""
	}
	return rpc.ClusterValue(st.GetClusterId(), st.GetTimeline())
}

// identify determines the cluster of the configured nodes before the first mutating call. A miscopied or reused
// address may lead to another cluster; that node is not used.
func (c *Client) identify(ctx context.Context) error {
	if c.identified.Load() {
		return nil
	}
	return retryCall(ctx, 0, func(ctx context.Context) (*rpc.Error, bool) { return c.tryIdentify(ctx), false })
}

func (c *Client) tryIdentify(ctx context.Context) *rpc.Error {
	statuses := c.statusOf(ctx, []string{c.router.pick()})
	id, e := clusterOf(c.listed, statuses, len(c.listed)/2+1)
	// One node does not suffice if it may be a restored copy, or one that a recovery has left without a leader.
	if st := statuses[0].Status; e != nil || len(c.listed) > 1 && (st.GetTimeline() != "" || st.GetLeader() == "") {
		statuses = c.statusOf(ctx, c.listed)
		id, e = clusterOf(c.listed, statuses, (len(c.listed)+1)/2)
	}
	if e == nil {
		c.bind(id, statuses)
	}
	return e
}

// bind binds the client to an rpc.ClusterValue. It discards the addresses and log indexes of all other nodes.
func (c *Client) bind(id string, statuses []NodeStatus) {
	c.router.reset(id, slices.DeleteFunc(slices.Clone(c.listed), func(addr string) bool {
		return slices.ContainsFunc(statuses, func(a NodeStatus) bool { return a.Address == addr && a.Err == nil && clusterValueOf(a.Status) != id })
	}))
	for _, a := range statuses {
		if clusterValueOf(a.Status) == id {
			c.index.Store(a.Status.GetIndex())
			c.router.update(a.Status)
		}
	}
	c.identified.Store(true)
}

// sameCluster reports whether two rpc.ClusterValues differ at most in the timeline.
func sameCluster(a, b string) bool {
	a, _, _ = strings.Cut(a, "/")
	return strings.HasPrefix(b, a+"/")
}

// canLead reports whether the nodes with an rpc.ClusterValue have a leader, or enough of them respond to elect one.
func canLead(statuses []NodeStatus, id string) bool {
	responding := map[string]bool{}
	return slices.ContainsFunc(statuses, func(a NodeStatus) bool {
		if clusterValueOf(a.Status) != id {
			return false
		}
		responding[a.Status.GetNode()] = true
		return a.Status.GetLeader() != "" || 2*len(responding) > len(a.Status.GetNodes())
	})
}

// successorOf returns the rpc.ClusterValue of another timeline that can lead, if the timeline id cannot, or else "".
func successorOf(statuses []NodeStatus, id string) string {
	for _, a := range statuses {
		other := clusterValueOf(a.Status)
		if sameCluster(id, other) && canLead(statuses, other) && !canLead(statuses, id) {
			return other
		}
	}
	return ""
}

// clusterOf returns the rpc.ClusterValue with the most listed addresses. An address counts if it responded or if a
// responding node names it as a current or former member. A timeline that has a successor does not count. clusterOf
// fails on a tie, on two timelines of that cluster, and if the count is below atLeast.
func clusterOf(listed []string, statuses []NodeStatus, atLeast int) (string, *rpc.Error) {
	members := map[string][]string{}
	var failure error
	for _, a := range statuses {
		switch id := clusterValueOf(a.Status); {
		case a.Err != nil:
			failure = a.Err
		case id == "":
			failure = rpc.Errorf(rpc.ReasonNotReady, "%s: %s", a.Address, cmp.Or(a.Status.GetWaiting(), "the node has not heard from a leader yet"))
		case successorOf(statuses, id) == "":
			named := slices.Concat(members[id], []string{a.Address}, a.Status.GetFormerAddresses())
			for _, n := range a.Status.GetNodes() {
				named = append(named, n.GetRpcAddress())
			}
			// This creates an entry for id even if none of its addresses is in the list.
			members[id] = slices.DeleteFunc(distinct(named), func(address string) bool { return !slices.Contains(listed, address) })
		}
	}
	if len(members) == 0 {
		return "", rpc.FromError(failure)
	}
	ids := slices.SortedFunc(maps.Keys(members), func(a, b string) int { return len(members[b]) - len(members[a]) })
	var found []string
	for _, id := range ids {
		found = append(found, fmt.Sprintf("%s to cluster %s", strings.Join(members[id], ", "), strings.TrimSuffix(id, "/")))
	}
	switch all := strings.Join(found, "; "); {
	case len(ids) > 1 && (len(members[ids[0]]) == len(members[ids[1]]) || sameCluster(ids[0], ids[1])):
		return "", rpc.Errorf(rpc.ReasonWrongCluster, "the nodes in the list belong to different clusters, or to a cluster and its restored copy, and nothing was sent: %s; remove the nodes of the wrong cluster", all)
	case len(members[ids[0]]) < atLeast:
		return "", rpc.Errorf(rpc.ReasonUnreachable, "too few of the %d nodes in the list responded to identify the cluster, and nothing was sent: %s; remove addresses that cannot be reached from here", len(listed), all)
	}
	return ids[0], nil
}

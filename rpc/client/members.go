package client

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// RefreshInterval is how often a Client asks one node for the members. A removed node keeps answering for longer,
// so even an idle client learns the new members before the last one that it knows has left.
const RefreshInterval = 2 * time.Second

// refreshLoop refreshes the members until ctx is done. It asks all nodes only if the first one knows no leader.
func (c *Client) refreshLoop(ctx context.Context) {
	for sleep(ctx, RefreshInterval) == nil {
		if c.cluster.Load() == nil {
			_ = c.tryIdentify(ctx) // a mutating call reports the error
		} else if c.statusOf(ctx, []string{c.router.pick()})[0].Status.GetLeader() == "" {
			c.statusOf(ctx, distinct(slices.Concat(c.Nodes(), c.listed)))
		}
	}
}

// Bootstrap creates the cluster, or completes an interrupted bootstrap, and waits until ctx is done for nodes that
// are starting. All nodes that were passed to New, and all their peers, must answer. It fails with CONFLICTING_STATE
// if one of them belongs to a complete cluster, or if they have different peers.
func (c *Client) Bootstrap(ctx context.Context) (resp *pb.BootstrapResponse, err error) {
	err = retry(ctx, 0, func(ctx context.Context) (*rpc.Error, bool) {
		req, member := &pb.BootstrapRequest{}, ""
		var silent *rpc.Error
		for _, n := range queryAll(ctx, c.listed, c.awaitStatus) {
			if e := rpc.FromError(n.Err); e != nil {
				silent = rpc.Errorf(e.Reason, "a bootstrap needs all nodes, and %s gives no status: %s", n.Address, e.Message)
				continue
			}
			if req.Nodes = append(req.Nodes, n.Status.GetNode()); n.Status.GetWaiting() == "" {
				member = n.Address
			}
		}
		call := func(ctx context.Context, conn *rpc.Conn) (err error) {
			resp, err = pb.NewMembershipClient(conn).Bootstrap(ctx, req)
			return err
		}
		switch {
		case member != "": // an empty node may not have it among its peers
			return c.try(ctx, member, auth.AnyNode, call), false
		case silent != nil:
			return silent, false
		}
		return c.tryNext(ctx, call)
	})
	return resp, err
}

// AddMember adds the calling node to the cluster as a learner.
func (c *Client) AddMember(ctx context.Context, req *pb.AddMemberRequest) (*pb.AddMemberResponse, error) {
	return mutate(ctx, c, pb.NewMembershipClient, pb.MembershipClient.AddMember, req)
}

// RemoveMember removes a node from the cluster. It fails with CONFLICTING_STATE if that would lose the quorum.
func (c *Client) RemoveMember(ctx context.Context, req *pb.RemoveMemberRequest) (*pb.RemoveMemberResponse, error) {
	return mutate(ctx, c, pb.NewMembershipClient, pb.MembershipClient.RemoveMember, req)
}

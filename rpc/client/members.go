package client

import (
	"context"
	"slices"
	"time"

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

// AddMember adds the calling node to the cluster as a learner.
func (c *Client) AddMember(ctx context.Context, req *pb.AddMemberRequest) (*pb.AddMemberResponse, error) {
	return mutate(ctx, c, pb.NewMembershipClient, pb.MembershipClient.AddMember, req)
}

// RemoveMember removes a node from the cluster. It fails with CONFLICTING_STATE if that would lose the quorum.
func (c *Client) RemoveMember(ctx context.Context, req *pb.RemoveMemberRequest) (*pb.RemoveMemberResponse, error) {
	return mutate(ctx, c, pb.NewMembershipClient, pb.MembershipClient.RemoveMember, req)
}

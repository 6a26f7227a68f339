package access

import (
	"context"
	"slices"

	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// checkMember refuses a call that a node has sent or forwarded, unless that node is a member. Other nodes may call the
// methods for NonMembers on their own behalf.
func (g *Guard) checkMember(ctx context.Context, r *row, c *Caller) error {
	peer, _ := auth.PeerOf(ctx)
	switch {
	case r.Open:
		return nil
	case len(metadata.ValueFromIncomingContext(ctx, callerKey)) > 0 && !g.isMemberOrNoNode(ctx, peer.Identity):
		return g.logDenial(r.name(), NotMemberError(peer.Identity))
	case r.NonMembers && !g.IsRevokedNode(c.Identity), r.Method == pb.Access_RecordAudit_FullMethodName: // see its handler
		return nil
	case g.isMemberOrNoNode(ctx, c.Identity):
		return nil
	case r.NonMembers:
		return g.logDenial(r.name(), rpc.Errorf(rpc.ReasonPermissionDenied, "%s was removed from the cluster or revoked: "+
			"give this node another --id and certificate, or let an operator run 'concordat access reinstate %[1]s'", c.Identity))
	}
	return g.logDenial(r.name(), NotMemberError(c.Identity))
}

func (g *Guard) isMemberOrNoNode(ctx context.Context, id auth.Identity) bool {
	return id.Role != auth.Node || g.IsMember(id.Name) ||
		g.self.Role == auth.Participant && g.fetch(ctx) == nil && g.IsMember(id.Name) // it may have joined since the last fetch
}

// IsRevokedNode reports whether id is a node without any rights. A removal first revokes the node and then changes
// the members, so the revocation of a member does not count yet.
func (g *Guard) IsRevokedNode(id auth.Identity) bool {
	return id.Role == auth.Node && g.policy.Load().IsRevoked(id.String()) && !g.IsMember(id.Name)
}

// NotMemberError is the error for a call of a node that is not a member. It is retryable, because a node that was
// just removed passes it to its clients.
func NotMemberError(node auth.Identity) error {
	return rpc.Errorf(rpc.ReasonNotReady, "%s is not a member of the cluster; use another node", node)
}

// isFetchedMember is the default of IsMember. Until a leader has named the members, every node counts as one.
func (g *Guard) isFetchedMember(node string) bool {
	members, _ := g.members.Load().([]string)
	return len(members) == 0 || slices.Contains(members, node)
}

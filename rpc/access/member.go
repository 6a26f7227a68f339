package access

import (
	"context"
	"slices"

	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// checkMember refuses a peer that has a node's certificate but is not a member, unless it calls a method for
// NonMembers in its own name. The error is retryable, because a node that was just removed passes it to its clients.
func (g *Guard) checkMember(ctx context.Context, r *row) error {
	peer, _ := auth.PeerOf(ctx)
	if r.Open || peer.Role != auth.Node || g.IsMember(peer.Name) || r.NonMembers && len(metadata.ValueFromIncomingContext(ctx, callerKey)) == 0 {
		return nil
	}
	if g.self.Role == auth.Participant { // the node may have joined since the last fetch
		if err := g.fetch(ctx); err != nil || g.IsMember(peer.Name) {
			return err
		}
	}
	return g.logDenial(r.name(), NotMemberError(peer.Identity))
}

// NotMemberError is the error for a call of a node that is not a member.
func NotMemberError(node auth.Identity) error {
	return rpc.Errorf(rpc.ReasonNotReady, "%s is not a member of the cluster; use another node", node)
}

// isFetchedMember is the default of IsMember. A leader of an earlier version names no members.
func (g *Guard) isFetchedMember(node string) bool {
	members, _ := g.members.Load().([]string)
	return len(members) == 0 || slices.Contains(members, node)
}

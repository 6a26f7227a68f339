package access

import (
	"context"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// AsParticipant returns an interceptor for the calls that an agent inside this node makes. The node forwards them on
// behalf of the participant, as a member may for any caller. So the agent has the rights and the quotas of a separate
// agent, and none of the node's.
func (g *Guard) AsParticipant(name string) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		caller := &Caller{}
		if g.Enforces() {
			caller = callerOfPeer(g.credentials.Self())
			caller.Identity = auth.Participant.Named(name)
		}
		return invoke(Forward(caller.attach(ctx)), method, req, reply, conn, opts...)
	}
}

// checkAgent refuses a call to an agent inside this node if its participant is revoked. TLS does that for a separate
// agent, but here it sees only the node's certificate.
func checkAgent(ctx context.Context, p *fsm.Policy) error {
	if id := auth.Participant.Named(rpc.AgentOf(ctx)); id.Name != "" && p.IsRevoked(id.String()) {
		return rpc.Errorf(rpc.ReasonUnauthenticated, "%s is revoked", id)
	}
	return nil
}

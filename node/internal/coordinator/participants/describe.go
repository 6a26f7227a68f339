package participants

import (
	"context"
	"errors"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// describe calls Describe. If the endpoint has the wrong certificate, the error says whose it is.
func (cs *Clients) describe(ctx context.Context, conn *rpc.Conn, req *pb.DescribeRequest) (*pb.DescribeResponse, error) {
	req.Nodes = cs.nodeAddresses()
	d, err := pb.NewParticipantClient(conn).Describe(ctx, req)
	switch rejected := conn.Rejected(); {
	case err == nil || rejected == nil:
		return d, err
	case rejected.Other.Role == auth.Participant:
		return nil, rpc.Errorf(rpc.ReasonWrongParticipant, "is participant %q", rejected.Other.Name)
	case rejected.Other.Role == auth.Node:
		return nil, rpc.Errorf(rpc.ReasonUnimplemented, "this is node %s, not a participant", rejected.Other.Name)
	case errors.Is(rejected, auth.ErrOtherDomain):
		return nil, rpc.Errorf(rpc.ReasonWrongCluster, "has a certificate of another cluster")
	default:
		return nil, rpc.Errorf(rpc.ReasonUnreachable, "fails the TLS handshake: %w", rejected)
	}
}

// nodeAddresses returns the gRPC addresses of the members, by node id.
func (cs *Clients) nodeAddresses() map[string]string {
	addresses := map[string]string{}
	for _, id := range cs.State.Replica.MemberNodes() {
		if address := replicated.AddressOf(cs.State.Replica, id); address != "" {
			addresses[id] = address
		}
	}
	return addresses
}

const describeTimeout = 2 * time.Second

// DescribeNew calls Describe at an endpoint that is being registered. A participant learns neither the cause nor the
// duration of a failure, so that it cannot use the leader to scan ports.
func (cs *Clients) DescribeNew(ctx context.Context, name, endpoint string) (d *pb.DescribeResponse, err error) {
	ctx, cancel := context.WithTimeout(ctx, describeTimeout)
	defer cancel()
	conn, err := cs.Dial(endpoint, auth.Participant.Named(name))
	if err == nil {
		d, err = cs.describe(ctx, conn, &pb.DescribeRequest{})
		closeConn(conn)
	}
	if err == nil || access.CallerOf(ctx).Role != auth.Participant {
		return d, err
	}
	cs.LogAbout(name, hclog.Warn, "a participant tried to register an endpoint at which it does not answer", "endpoint", endpoint, "error", err)
	<-ctx.Done()
	return nil, errors.New("the leader's log has the cause")
}

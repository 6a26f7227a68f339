package api

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/coordinator"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The node proxies read-only calls to participants, for clients that can reach only the nodes.

// Read reads keys of a participant.
func (s *Server) Read(ctx context.Context, req *pb.ReadRequest) (*pb.ReadResponse, error) {
	r := &pb.ReadResponse{}
	return r, s.proxy(ctx, req.GetParticipant(), pb.KV_Read_FullMethodName, req, r)
}

// Scan reads the keys of a participant that have a prefix.
func (s *Server) Scan(ctx context.Context, req *pb.ScanRequest) (*pb.ScanResponse, error) {
	r := &pb.ScanResponse{}
	return r, s.proxy(ctx, req.GetParticipant(), pb.KV_Scan_FullMethodName, req, r)
}

// participantProxy is the node's pb.Participant service.
type participantProxy struct {
	pb.UnimplementedParticipantServer
	server *Server
}

// Describe describes the participant named in the request's fence. Without a name, the caller has mistaken this
// node for a participant and gets UNIMPLEMENTED.
func (p participantProxy) Describe(ctx context.Context, req *pb.DescribeRequest) (*pb.DescribeResponse, error) {
	name := req.GetFence().GetParticipant()
	if name == "" {
		return nil, rpc.Errorf(rpc.ReasonUnimplemented, "this is node %s, not a participant", p.server.Cluster.NodeID)
	}
	r := &pb.DescribeResponse{}
	return r, p.server.proxy(ctx, name, pb.Participant_Describe_FullMethodName, req, r)
}

// proxy sends the call to the participant's first reachable endpoint.
func (s *Server) proxy(ctx context.Context, participant, method string, req, r proto.Message) error {
	var p *fsm.Participant
	s.Replica.View(func(m *fsm.Machine) { p = m.Participant(participant) })
	if p == nil {
		return rpc.Errorf(rpc.ReasonParticipantUnknown, "the registry has no participant %q; register it first", participant)
	}
	if p.Detached() {
		return rpc.DetachedError(participant)
	}
	var err error
	for _, address := range p.Endpoints {
		var conn *rpc.Conn
		if conn, err = s.peers.Redial(address, auth.Participant.Named(participant)); err != nil {
			continue
		}
		err = conn.Invoke(access.Forward(ctx), method, req, r)
		if !coordinator.IsUnreachable(err) {
			return err
		}
	}
	return rpc.Errorf(rpc.ReasonParticipantUnavailable, "node %s cannot reach participant %s: %w", s.Cluster.NodeID, participant, err)
}

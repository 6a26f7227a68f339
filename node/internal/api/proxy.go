package api

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The node proxies read-only calls to participants, for clients that can reach only the nodes.

const (
	// maxSmallRead is the number of keys up to which a Read is not throttled.
	maxSmallRead = 16
	// costPerByte is the estimated processor time for a proxied response. The call's duration would be a poor measure,
	// because it may include lock waits.
	costPerByte = 20 * time.Nanosecond
)

// Read reads keys of a participant.
func (s *Server) Read(ctx context.Context, req *pb.ReadRequest) (*pb.ReadResponse, error) {
	r := &pb.ReadResponse{}
	if len(req.GetKeys()) > maxSmallRead {
		return r, s.proxyLarge(ctx, req.GetParticipant(), pb.KV_Read_FullMethodName, req, r)
	}
	return r, s.proxy(ctx, req.GetParticipant(), pb.KV_Read_FullMethodName, req, r)
}

// Scan reads the keys of a participant that have a prefix.
func (s *Server) Scan(ctx context.Context, req *pb.ScanRequest) (*pb.ScanResponse, error) {
	r := &pb.ScanResponse{}
	return r, s.proxyLarge(ctx, req.GetParticipant(), pb.KV_Scan_FullMethodName, req, r)
}

// Describe describes the participant named in the request's fence. Without a name, the caller has mistaken this
// node for a participant and gets UNIMPLEMENTED.
func (s *Server) Describe(ctx context.Context, req *pb.DescribeRequest) (*pb.DescribeResponse, error) {
	name := req.GetFence().GetParticipant()
	if name == "" {
		return nil, rpc.Errorf(rpc.ReasonUnimplemented, "this is node %s, not a participant", s.Cluster.NodeID)
	}
	r := &pb.DescribeResponse{}
	return r, s.proxy(ctx, name, pb.Participant_Describe_FullMethodName, req, r)
}

// proxyLarge is like proxy, for responses that may be megabytes in size. Each pair of caller and participant has its
// own throttle, so that a call that hangs delays no other pair.
func (s *Server) proxyLarge(ctx context.Context, participant, method string, req, r proto.Message) error {
	key := [2]string{access.CallerOf(ctx).String()}
	s.Replica.View(func(m *fsm.Machine) {
		if m.Participant(participant) != nil { // invented names must not fill the map
			key[1] = participant
		}
	})
	throttle, _ := s.largeReads.LoadOrStore(key, limit.NewThrottle(s.Since))
	return throttle.(*limit.Throttle).Do(ctx, "", func() (time.Duration, error) {
		err := s.proxy(ctx, participant, method, req, r)
		return time.Duration(proto.Size(r)) * costPerByte, err
	})
}

// proxy sends the call to the participant's first reachable endpoint.
func (s *Server) proxy(ctx context.Context, participant, method string, req, r proto.Message) error {
	err := s.checkHasState()
	p := view(s, func(m *fsm.Machine) *fsm.Participant { return m.Participant(participant) })
	switch {
	case err != nil:
		return err
	case p == nil:
		return rpc.Errorf(rpc.ReasonParticipantUnknown, "the registry has no participant %q; register it first", participant)
	case p.Quarantine != nil:
		return rpc.QuarantinedError(participant)
	case p.Detached():
		return rpc.DetachedError(participant)
	}
	for _, address := range p.Endpoints {
		var conn *rpc.Conn
		if conn, err = s.peers.Redial(address, auth.Participant.Named(participant)); err != nil {
			continue
		}
		err = conn.Invoke(access.Forward(ctx), method, req, r)
		if !participants.IsUnreachable(err) {
			return err
		}
	}
	return rpc.Errorf(rpc.ReasonParticipantUnavailable, "node %s cannot reach participant %s: %w", s.Cluster.NodeID, participant, err)
}

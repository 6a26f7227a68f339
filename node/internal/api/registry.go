package api

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// ListParticipants returns the registry.
func (s *Server) ListParticipants(ctx context.Context, req *pb.ListParticipantsRequest) (*pb.ListParticipantsResponse, error) {
	return atLeader(ctx, s, pb.Cluster_ListParticipants_FullMethodName, req, func(l *coordinator.Leadership) (*pb.ListParticipantsResponse, error) {
		hidden := func(p *pb.ParticipantInfo) bool { return !access.CallerOf(ctx).SeesParticipant(p.GetName()) }
		return &pb.ListParticipantsResponse{Participants: slices.DeleteFunc(l.Registry.List(ctx), hidden)}, nil
	})
}

// ListPrepared returns one page of a participant's prepared branches.
func (s *Server) ListPrepared(ctx context.Context, req *pb.ListPreparedRequest) (*pb.ListPreparedResponse, error) {
	if err := cmp.Or(fsm.CheckParticipant("participant", req.GetParticipant()),
		checkBytes("id", len(req.GetId()), fsm.MaxIDBytes), checkBytes("after", len(req.GetAfter()), fsm.MaxIDBytes)); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Cluster_ListPrepared_FullMethodName, req,
		func(l *coordinator.Leadership) (*pb.ListPreparedResponse, error) {
			return l.Census.ListPrepared(ctx, req)
		})
}

// AddParticipant registers a participant, or changes its endpoints.
func (s *Server) AddParticipant(ctx context.Context, req *pb.AddParticipantRequest) (*pb.ParticipantInfo, error) {
	if err := cmp.Or(fsm.CheckParticipant("name", req.GetName()), checkEndpoints(req.GetEndpoints(), 1)); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Cluster_AddParticipant_FullMethodName, req,
		func(l *coordinator.Leadership) (*pb.ParticipantInfo, error) { return l.Registry.Add(ctx, req) })
}

func checkEndpoints(endpoints []string, least int) error {
	if k := len(endpoints); k < least || k > fsm.MaxEndpoints {
		return rpc.FieldErrorf("endpoints", fmt.Sprintf("%d to %d", least, fsm.MaxEndpoints), "%d", k)
	}
	for i, e := range endpoints {
		field := fmt.Sprintf("endpoints[%d]", i)
		once := require(!slices.Contains(endpoints[:i], e), field, "each endpoint once", "%q again", e)
		if err := cmp.Or(rpc.CheckEndpoint(field, e), checkBytes(field, len(e), fsm.MaxEndpointBytes), once); err != nil {
			return err
		}
	}
	return nil
}

// RemoveParticipant removes a participant, or some of its endpoints.
func (s *Server) RemoveParticipant(ctx context.Context, req *pb.RemoveParticipantRequest) (*pb.ParticipantInfo, error) {
	if err := cmp.Or(fsm.CheckParticipant("name", req.GetName()), checkEndpoints(req.GetEndpoints(), 0)); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Cluster_RemoveParticipant_FullMethodName, req,
		func(l *coordinator.Leadership) (*pb.ParticipantInfo, error) { return l.Registry.Remove(ctx, req) })
}

// AcknowledgeClaim clears a participant's claims of lost history.
func (s *Server) AcknowledgeClaim(ctx context.Context, req *pb.AcknowledgeClaimRequest) (*pb.ParticipantInfo, error) {
	if err := fsm.CheckParticipant("name", req.GetName()); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Cluster_AcknowledgeClaim_FullMethodName, req,
		func(l *coordinator.Leadership) (*pb.ParticipantInfo, error) {
			return l.History.AcknowledgeClaim(ctx, req)
		})
}

// ListLostCommits returns one page of the commits that a database has lost.
func (s *Server) ListLostCommits(ctx context.Context, req *pb.ListLostCommitsRequest) (*pb.ListLostCommitsResponse, error) {
	if err := fsm.CheckParticipant("participant", req.GetParticipant()); err != nil {
		return nil, err
	}
	after, err := fsm.ParsePosition(cmp.Or(req.GetAfter(), "0"))
	if err != nil {
		return nil, rpc.FieldErrorf("after", `the "next" value of the previous page`, "%.100q", req.GetAfter())
	}
	return atLeader(ctx, s, pb.Cluster_ListLostCommits_FullMethodName, req, func(l *coordinator.Leadership) (*pb.ListLostCommitsResponse, error) {
		return l.Databases.ListLostCommits(ctx, req.GetParticipant(), after)
	})
}

// AcceptInstance lets a database continue after a loss, or chooses its server.
func (s *Server) AcceptInstance(ctx context.Context, req *pb.AcceptInstanceRequest) (*pb.ParticipantInfo, error) {
	if err := cmp.Or(fsm.CheckParticipant("name", req.GetName()), checkBytes("instance", len(req.GetInstance()), fsm.MaxInstanceBytes)); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Cluster_AcceptInstance_FullMethodName, req,
		func(l *coordinator.Leadership) (*pb.ParticipantInfo, error) {
			return l.Databases.AcceptInstance(ctx, req)
		})
}

// AcknowledgeLostCommits empties the list of a database's losses.
func (s *Server) AcknowledgeLostCommits(ctx context.Context, req *pb.AcknowledgeLostCommitsRequest) (*pb.ParticipantInfo, error) {
	if err := cmp.Or(fsm.CheckParticipant("name", req.GetName()), require(req.GetEpoch() > 0, "epoch", "the epoch that ListLostCommits returned", "%d", req.GetEpoch())); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Cluster_AcknowledgeLostCommits_FullMethodName, req,
		func(l *coordinator.Leadership) (*pb.ParticipantInfo, error) {
			return l.Databases.AcknowledgeLostCommits(ctx, req)
		})
}

package api

import (
	"cmp"
	"context"
	"fmt"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/deadlocks"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// ReportWaits passes an agent's waits to the leader, and returns the victims among them. It does not wait for an
// election, because the report would be stale by then.
func (s *Server) ReportWaits(ctx context.Context, req *pb.ReportWaitsRequest) (*pb.ReportWaitsResponse, error) {
	name := req.GetParticipant()
	if err := cmp.Or(fsm.CheckParticipant("participant", name), checkWaits(req.GetWaits())); err != nil {
		return nil, err
	}

	return atLeaderOnce(ctx, s, pb.Coordinator_ReportWaits_FullMethodName, req, func(l *coordinator.Leadership) (*pb.ReportWaitsResponse, error) {
		if id := req.GetClusterId(); id != "" && id != l.State.ClusterID {
			return nil, rpc.Errorf(rpc.ReasonWrongCluster, "the branches are of cluster %.64q, this is %s", id, l.State.ClusterID)
		}
		if l.State.Participant(name) == nil {
			return nil, rpc.Errorf(rpc.ReasonParticipantUnknown, "participant %s is not registered", name)
		}
		return &pb.ReportWaitsResponse{Victims: l.Deadlocks.Report(name, req.GetWaits())}, nil
	})
}

// checkWaits returns an error for the first invalid field. The size of a request limits the number of holders.
func checkWaits(waits []*pb.LockWait) error {
	if len(waits) > rpc.MaxSessions {
		return rpc.FieldErrorf("waits", fmt.Sprintf("at most %d", rpc.MaxSessions), "%d", len(waits))
	}
	for i, w := range waits {
		if n := len(w.GetSession()); n == 0 || n > rpc.MaxSessionIDBytes {
			return rpc.FieldErrorf(fmt.Sprintf("waits[%d].session", i), fmt.Sprintf("1 to %d bytes", rpc.MaxSessionIDBytes), "%d bytes", n)
		}
	}
	return nil
}

// Sessions returns what is running in the databases, as far as the caller may see it.
func (s *Server) Sessions(ctx context.Context, req *pb.SessionsRequest) (*pb.SessionsResponse, error) {
	err := cmp.Or(
		checkOptional(fsm.CheckID, "if_running", req.GetIfRunning()),
		checkOptional(fsm.CheckParticipant, "participant", req.GetParticipant()),
		require(req.GetLimit() <= maxList, "limit", "1 to 1000", "%d", req.GetLimit()),
	)
	if err != nil {
		return nil, err
	}

	caller := access.CallerOf(ctx)
	return atLeaderOnce(ctx, s, pb.Inspection_Sessions_FullMethodName, req, func(l *coordinator.Leadership) (*pb.SessionsResponse, error) {
		if id := req.GetIfRunning(); id != "" {
			mayRun := false
			err := s.scan(ctx, func() error {
				mayRun = caller.SeesID(id) && l.Deadlocks.Names.MayBeRunning(id)
				return nil
			})
			if !mayRun {
				return &pb.SessionsResponse{}, err
			}
		}

		list, err := l.Sessions.Collect(ctx, caller, req)
		if err != nil {
			return nil, err
		}
		return list, s.scan(ctx, func() error {
			l.Sessions.Show(caller, list, int(cmp.Or(req.GetLimit(), defaultList)))
			return nil
		})
	})
}

// noteEnd tells the leader the id of a run that is submitted or released, in case it took part in a deadlock.
func noteEnd(ctx context.Context, l *coordinator.Leadership, id, run string) {
	if names := l.Deadlocks.Names; run != "" && names.IsWanting() {
		names.NoteEnd(deadlocks.Name{ID: id, Caller: access.CallerOf(ctx).String()}, run)
	}
}

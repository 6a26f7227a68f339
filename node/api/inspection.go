package api

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/coordinator"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Statistics returns this node's status and a few of its metrics.
func (s *Server) Statistics(ctx context.Context, _ *pb.StatisticsRequest) (out *pb.StatisticsResponse, err error) {
	out, caller := s.Coordinator.Statistics(), access.CallerOf(ctx)
	out.Caller, out.Operator, out.UptimeSeconds = caller.String(), caller.MayOperate(), time.Since(s.started).Seconds()
	if disk, err := s.Replica.DiskSpace(); err == nil {
		out.DiskFreeRatio = new(disk.FreePercent() / 100)
	}
	out.Status, err = s.Status(ctx, &pb.StatusRequest{})
	return out, err
}

// Details returns where a transaction's decision is in the log, and its lock conflicts.
func (s *Server) Details(ctx context.Context, req *pb.DetailsRequest) (*pb.DetailsResponse, error) {
	if err := fsm.CheckID("id", req.GetId()); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Inspection_Details_FullMethodName, req, func(l *coordinator.Leadership) (*pb.DetailsResponse, error) {
		out := &pb.DetailsResponse{}
		out.DecisionTerm, out.DecisionIndex = s.decisionOf(req.GetId())
		return out, s.scan(ctx, func() error {
			out.BlockedBy, out.Blocks = l.Conflicts(req.GetId())
			return nil
		})
	})
}

// decisionOf returns the term and the index of the entry that decided a transaction. Each is 0 if it is unknown.
func (s *Server) decisionOf(id string) (term, index uint64) {
	var t *fsm.Txn
	var generation uint32
	s.Replica.View(func(m *fsm.Machine) { t, generation = m.Txn(id), m.Generation() })
	if t == nil || t.DecideIndex == 0 {
		return 0, 0
	}
	// Terms never decrease. So if a later entry has the term of the attempt, the decision has it too.
	term, exact := s.Replica.TermAt(t.DecideIndex)
	if exact || term == t.Attempt.Term && generation == t.Attempt.Generation {
		return term, t.DecideIndex
	}
	return 0, t.DecideIndex
}

package api

import (
	"context"
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxInquiry is the maximum number of branches in one Outcomes request.
const maxInquiry = 1000

// Outcomes answers participants in doubt (P7). Decisions are final, so any replica may report them, even without
// a quorum. WAIT, FORGOTTEN, and ABORT for an attempt that never began require a leader that has verified its
// leadership for this call. Outcomes writes nothing to any log: the participant raises the alerts.
func (s *Server) Outcomes(ctx context.Context, req *pb.OutcomesRequest) (*pb.OutcomesResponse, error) {
	if k := len(req.GetBranches()); k > maxInquiry {
		return nil, rpc.FieldErrorf("branches", "at most 1000", "%d", k)
	}
	if err := fsm.CheckParticipant("participant", req.GetParticipant()); err != nil {
		return nil, err
	}

	// Read the open attempts before the state. If an attempt is no longer open, any record of it is then certain
	// to be in the state.
	out := &pb.OutcomesResponse{}
	views := make([]twophase.LeaderView, len(req.GetBranches()))
	if l := s.Coordinator.Leadership(); l != nil {
		if seen, floor, ok := l.History.Inquire(ctx, req.GetParticipant(), req.GetBranches()); ok {
			out.Leader = true
			out.Term = l.State.Term
			out.Floor = rpc.AttemptProto(floor)
			views = seen
		}
	}

	var clusterID string
	s.Replica.View(func(m *fsm.Machine) {
		clusterID = m.ClusterID()
		out.Watermark = m.Watermark(req.GetParticipant())
	})
	if req.GetClusterId() != "" && req.GetClusterId() != clusterID {
		return nil, rpc.Errorf(rpc.ReasonWrongCluster, "the branches are of cluster %s, this is %s", req.GetClusterId(), clusterID)
	}
	if req.GetFinished() && !out.GetLeader() {
		return nil, replicated.NotLeader(s.Replica) // nothing may be forgotten without the leader's floor
	}

	// Each answer may decode a finished record, which for 1,000 large ones takes 100 ms. So release the lock after each
	// branch, to let log entries be applied, and stop when the participant gives up. Otherwise its retries would pile
	// up on a busy node.
	for i, b := range req.GetBranches() {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		s.Replica.View(func(m *fsm.Machine) {
			out.Watermark = max(out.Watermark, m.Watermark(req.GetParticipant())) // the answer may depend on it
			out.Outcomes = append(out.Outcomes, twophase.Outcome(m, req, b, out.GetLeader(), views[i]))
		})
	}

	known := func(o *pb.BranchOutcome) bool { return o.GetAnswer() != pb.BranchOutcome_ANSWER_UNSPECIFIED }
	if !out.GetLeader() && len(out.GetOutcomes()) > 0 && !slices.ContainsFunc(out.GetOutcomes(), known) {
		return nil, replicated.NotLeader(s.Replica) // only the leader can answer
	}
	for _, o := range out.GetOutcomes() {
		s.inquiries.WithLabelValues(o.GetAnswer().String()).Inc()
	}
	return out, nil
}

// ApplicationOutcomes answers an agent about its application branches (A4, A8). It does not wait for an election,
// because the agent asks again.
func (s *Server) ApplicationOutcomes(ctx context.Context, req *pb.ApplicationOutcomesRequest) (*pb.ApplicationOutcomesResponse, error) {
	if n := len(req.GetPrepared()) + len(req.GetTimedOut()) + len(req.GetCommitted()); n > maxInquiry {
		return nil, rpc.FieldErrorf("prepared", fmt.Sprintf("at most %d names, together with timed_out and committed", maxInquiry), "%d", n)
	}
	if n := len(req.GetRunningTags()); n > maxInquiry {
		return nil, rpc.FieldErrorf("running_tags", fmt.Sprintf("at most %d", maxInquiry), "%d", n)
	}
	if err := fsm.CheckParticipant("participant", req.GetParticipant()); err != nil {
		return nil, err
	}
	return atLeaderOnce(ctx, s, pb.Coordinator_ApplicationOutcomes_FullMethodName, req,
		func(l *coordinator.Leadership) (*pb.ApplicationOutcomesResponse, error) {
			return l.Runs.ApplicationOutcomes(ctx, req)
		})
}

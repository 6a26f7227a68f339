package steps

import (
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// outcomes serves an inquiry and passes the response to then, or nil if this node cannot answer.
func (n *node) outcomes(req *pb.OutcomesRequest, then func(*pb.OutcomesResponse)) {
	l := n.leadership
	if l == nil || !l.ready || l.ended {
		then(n.outcomesBy(nil, req))
		return
	}
	if n.sim.hasBug(HigherTermAnswered) {
		then(n.outcomesBy(l, req))
		return
	}
	epoch := n.epoch
	l.verify(func(ok bool) {
		switch {
		case n.epoch != epoch || !n.up:
		case ok:
			then(n.outcomesBy(l, req))
		default:
			then(n.outcomesBy(nil, req))
		}
	})
}

func (n *node) outcomesBy(l *leadership, req *pb.OutcomesRequest) *pb.OutcomesResponse {
	out := &pb.OutcomesResponse{}
	if l != nil {
		out.Leader, out.Term = true, l.term
		out.Floor = rpc.AttemptProto(l.attempts.Floor())
	}
	for _, b := range req.GetBranches() {
		var v twophase.LeaderView
		if l != nil {
			v = l.view(rpc.AttemptFrom(b.GetAttempt()))
		}
		o := twophase.Outcome(n.machine, b, req.GetParticipant(), l != nil, v)
		n.sim.oracle.onOutcome(n, req, o)
		out.Outcomes = append(out.Outcomes, o)
	}
	known := func(o *pb.BranchOutcome) bool { return o.GetAnswer() != pb.BranchOutcome_ANSWER_UNSPECIFIED }
	if l == nil && len(out.GetOutcomes()) > 0 && !slices.ContainsFunc(out.GetOutcomes(), known) {
		return nil
	}
	return out
}

// view returns the leader's view of an attempt.
func (l *leadership) view(a fsm.Attempt) twophase.LeaderView {
	if l.sim.hasBug(HigherTermAnswered) && a.Term > l.term {
		never := twophase.NewAttempts(fsm.Attempt{Generation: a.Generation, Term: a.Term + 1}, nil)
		return never.View(a)
	}
	return l.attempts.View(a)
}

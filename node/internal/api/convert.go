package api

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/node/internal/coordinator/history"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/coordinator/transactions"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file builds responses from records. It casts enums directly; TestEnumValuesMatch checks that their values are equal.

func reasonProto(r *fsm.Reason) *pb.Reason {
	if r == nil {
		return nil
	}
	return &pb.Reason{Code: pb.Reason_Code(r.Code), Participant: r.Participant, Message: r.Message}
}

// outcomeResponse is like leaderResponse, for Submit, Get and Abort. Their callers act on the outcome, so if the id may
// have committed in a lost history, it returns an error that says where the id is still prepared (P10).
func (s *Server) outcomeResponse(ctx context.Context, l *coordinator.Leadership, a transactions.View, err error) (*pb.TransactionResponse, error) {
	switch {
	case rpc.ReasonOf(err) == rpc.ReasonExpired:
		e := *rpc.FromError(err) // several callers may share the error
		return nil, l.Census.Locate(ctx, &e)
	case err == nil && a.Record.MayHaveCommitted():
		return nil, l.Census.Locate(ctx, history.MayHaveCommitted(a.Record.ID, a.Record))
	}
	return s.leaderResponse(a, err)
}

// shownState returns a state of t as callers see it.
func shownState(t *fsm.Txn, state fsm.State) pb.State {
	if state.Decided() && t.MayHaveCommitted() {
		return pb.State_STATE_MAY_HAVE_COMMITTED
	}
	return pb.State(state)
}

// leaderResponse converts the leader's view of a transaction, with its complete results, to a response.
func (s *Server) leaderResponse(a transactions.View, err error) (*pb.TransactionResponse, error) {
	if err != nil {
		return nil, err
	}
	r := s.response(a.Record, s.Since())
	if len(a.Own) > 0 {
		setPending(r, func(i int) bool { return slices.Contains(a.Own, a.Record.Branches[i].Digest) })
	}
	if a.Results != nil {
		r.Results = pb.Results_RESULTS_COMPLETE
		for i, b := range r.GetBranches() {
			b.Result = a.Results[i]
			b.ResultUnavailable = false
		}
	}
	return r, nil
}

// response converts a record to a response. Results that were too large for the log are marked unavailable.
func (s *Server) response(t *fsm.Txn, index uint64) *pb.TransactionResponse {
	s.Replica.View(func(m *fsm.Machine) { t = m.WithLosses(t) })
	r := &pb.TransactionResponse{
		Id: t.ID, Run: t.Run, State: shownState(t, t.State), Outcome: replicated.OutcomeOf(t.State), Index: index, Node: s.Cluster.NodeID,
		Results: pb.Results_RESULTS_COMPLETE, NeedsOperator: t.NeedsOperator(),
		Heuristic:  pb.Heuristic(t.Heuristic()),
		Branches:   make([]*pb.BranchStatus, len(t.Branches)),
		BegunAt:    timeOf(t, true, 0),
		DecidedAt:  timeOf(t, t.State.Decided(), t.DecidedAfterMS),
		FinishedAt: timeOf(t, t.FinishIndex > 0, t.FinishedAfterMS), // 0 between the last acknowledgement and the logged Finish
	}
	if t.OutcomeOnly {
		r.OutcomeOnly = true
		r.Results = pb.Results_RESULTS_UNAVAILABLE
	} else if !t.Refused {
		r.Attempt = rpc.AttemptProto(t.Attempt)
		r.Priority = rpc.AttemptProto(t.Priority())
	}
	if r.GetOutcome() == pb.Outcome_ABORT {
		r.Reason = reasonProto(t.Reason)
	}
	if t.MayHaveCommitted() {
		r.Outcome = pb.Outcome_OUTCOME_UNSPECIFIED
	}
	for i := range t.Branches {
		b := &t.Branches[i]
		r.Branches[i] = &pb.BranchStatus{
			Participant: b.Participant, Vote: pb.Vote(b.Vote), Reason: reasonProto(b.Reason),
			Result: t.Result(i), Settled: pb.Settled(b.Settled), ResultUnavailable: b.Truncated, Application: b.Application,
		}
		if b.Truncated {
			r.Results = pb.Results_RESULTS_UNAVAILABLE
		}
	}
	if t.State.Decided() {
		setPending(r, nil)
	}
	return r
}

// setPending names each participant of a decided transaction that has an unsettled branch. It ignores the branches
// that skip reports; skip may be nil.
func setPending(r *pb.TransactionResponse, skip func(branch int) bool) {
	r.Pending = nil
	for i, b := range r.GetBranches() {
		if fsm.Settled(b.GetSettled()) == fsm.Unsettled && (skip == nil || !skip(i)) && !slices.Contains(r.Pending, b.GetParticipant()) {
			r.Pending = append(r.Pending, b.GetParticipant())
		}
	}
}

// timeOf returns the time of a step of t, or nil if t has not reached that step or has no times.
func timeOf(t *fsm.Txn, reached bool, afterMS uint32) *timestamppb.Timestamp {
	if !reached || t.BegunMS == 0 {
		return nil
	}
	return timestamppb.New(time.UnixMilli(t.BegunMS + int64(afterMS)))
}

// addProgress adds the leader's in-memory state of each branch: the number of calls, the last error, the next
// retry, and any vote or acknowledgement that is not yet logged. It does nothing on a follower.
func (s *Server) addProgress(r *pb.TransactionResponse) {
	l := s.Coordinator.Leadership()
	if l == nil {
		return
	}
	progress := l.Transactions.Progress(r.GetId())
	if len(progress) != len(r.GetBranches()) {
		return // finished, or the id now belongs to another transaction
	}
	for i, p := range progress {
		b := r.GetBranches()[i]
		b.Tries = p.Calls
		if p.Err != nil {
			b.LastError = rpc.FromError(p.Err).Message
		}
		if r.GetState() == pb.State_STATE_PREPARING && p.Answer.Vote != fsm.VoteNone {
			b.Vote = pb.Vote(p.Answer.Vote)
		}
		if len(r.GetPending()) > 0 && fsm.Settled(b.GetSettled()) == fsm.Unsettled && p.Settled == fsm.SettledDone {
			b.Settled = pb.Settled_SETTLED_DONE
			setPending(r, nil)
		}
		if p.RetryAt > 0 {
			b.NextTry = durationpb.New(p.RetryAt)
		}
	}
}

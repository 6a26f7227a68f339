package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// noMarker labels a commit of an application branch that is not prepared and has no marker. The response is
// HEURISTIC_HAZARD, but only the leader knows whether the request is a late duplicate, whose marker is deleted (A8).
const noMarker = "NO_MARKER"

// SettleApplications applies the leader's decisions to application branches (A5). Without decisions it only passes the
// fence, from which the database learns the names that applications must use (A1).
func (s *Server) SettleApplications(ctx context.Context, req *pb.SettleApplicationsRequest) (*pb.SettleApplicationsResponse, error) {
	start := time.Now()
	db, ok := s.rm.(sqldb.ApplicationDatabase)
	if !ok {
		return nil, rpc.Errorf(rpc.ReasonUnimplemented, "participant %s (%s) has no application branches", s.cfg.Name, s.fence.identity.Kind)
	}
	if n := len(req.GetDecisions()); n > maxBatch {
		return nil, rpc.FieldErrorf("decisions", fmt.Sprint("at most ", maxBatch), "%d", n)
	}
	if err := s.fence.verify(ctx, req.GetFence(), false); err != nil {
		return nil, err
	}
	resp := &pb.SettleApplicationsResponse{}
	var decisions []sqldb.ApplicationDecision
	var results []*pb.SettleApplicationsResponse_Result // of decisions
	var spans []tracing.Span                            // of decisions
	owned := s.owns(req.GetFence().GetClusterId())
	for _, p := range req.GetDecisions() {
		result := &pb.SettleApplicationsResponse_Result{}
		resp.Results = append(resp.Results, result)
		b, ok := receipt.ParseBranch(p.GetBranch())
		if !ok || !owned(b) {
			result.Message = "not a branch of this cluster and participant"
		} else if d, ok := decisionFrom(b, p); !ok {
			result.Message = "the outcome must be COMMIT or ABORT; only ABORT can be presumed"
		} else {
			decisions = append(decisions, d)
			results = append(results, result)
			spans = append(spans, tracing.Continue(p.GetTraceparent(), "settle", b.ID))
		}
	}
	if len(decisions) == 0 {
		return resp, nil
	}

	s.activity.markCalled()
	settlements, err := s.settleApplications(ctx, db, decisions)
	for i, span := range spans {
		if span.Recording() && err == nil {
			span.Set("settled", settlements[i].Settled.String())
		}
		span.Set("participant", s.cfg.Name)
		span.End(err)
	}
	if err != nil {
		return nil, rpc.Errorf(rpc.ReasonOutcomeUnknown, "cannot settle the application branches now, try again: %w", err)
	}
	if err := s.fence.epoch.check(req.GetFence()); err != nil {
		return nil, err
	}
	for i, st := range settlements {
		results[i].Settled = st.Settled
		results[i].Message = fsm.Truncate(st.Message, fsm.MaxReasonBytes)
		s.reportSettlement(decisions[i], st)
	}
	s.metrics.settling.Observe(time.Since(start).Seconds())
	return resp, nil
}

// decisionFrom converts p, the leader's decision for b. ok is false if p contains no decision.
func decisionFrom(b receipt.Branch, p *pb.ApplicationDecision) (_ sqldb.ApplicationDecision, ok bool) {
	d := sqldb.ApplicationDecision{Branch: b, Commit: p.GetOutcome() == pb.Outcome_COMMIT, Presumed: p.GetPresumed(), ExpectPrepared: p.GetExpectPrepared()}
	return d, d.Commit && !d.Presumed || p.GetOutcome() == pb.Outcome_ABORT
}

// reportSettlement counts the result of a decision, and logs a heuristic.
func (s *Server) reportSettlement(d sqldb.ApplicationDecision, st resource.Settlement) {
	found := st.Settled.String()
	switch st.Settled {
	case pb.Settled_SETTLED_UNSPECIFIED:
		return
	case pb.Settled_SETTLED_DONE:
	case pb.Settled_HEURISTIC_HAZARD:
		found = noMarker
		s.log.Warn("commit for an application branch that has no marker: a late duplicate, unless the cluster also reports the branch",
			"txn", d.ID, "branch", d.Name)
	default:
		s.log.Error("a branch was settled against its decision: an operator must check the data",
			"txn", d.ID, "branch", d.Name, "decision", decision(d.Commit).String(), "found", found, "message", st.Message)
	}
	s.metrics.settlements.WithLabelValues(decision(d.Commit).String(), found).Inc()
}

// settleApplications applies decisions, whether they came in a request or from an inquiry, and updates s.apps.
func (s *Server) settleApplications(ctx context.Context, db sqldb.ApplicationDatabase, decisions []sqldb.ApplicationDecision) (_ []resource.Settlement, err error) {
	defer s.recoverPanic("SettleApplications", resource.Ref{}, &err)
	generation := s.fence.binding.Load().Generation
	settlements := make([]resource.Settlement, len(decisions))
	var apply []sqldb.ApplicationDecision
	var at []int
	for i, d := range decisions {
		if d.Presumed && d.Generation < generation { // only a former generation's leader says so (A7)
			settlements[i] = sqldb.Kept
		} else {
			apply = append(apply, d)
			at = append(at, i)
		}
	}
	if len(apply) > 0 {
		applied, err := db.SettleApplications(ctx, apply)
		if err != nil {
			return nil, err
		}
		if len(applied) != len(apply) {
			return nil, errors.New("the resource manager did not return one settlement for each decision")
		}
		for i, st := range applied {
			settlements[at[i]] = st
		}
	}
	s.apps.settled(decisions, settlements)
	return settlements, nil
}

// owns returns a function that reports whether a branch belongs to this participant in cluster.
func (s *Server) owns(cluster string) func(receipt.Branch) bool {
	cluster, participant := receipt.Digest(cluster), receipt.Digest(s.cfg.Name)
	return func(b receipt.Branch) bool { return b.Cluster == cluster && b.Participant == participant }
}

package api

import (
	"cmp"
	"context"
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Report passes the report of a rollback to the leader. It does not wait for an election: the application is waiting
// for its error, and a report may be lost.
func (s *Server) Report(ctx context.Context, req *pb.ReportRequest) (*pb.ReportResponse, error) {
	if err := fsm.CheckID("id", req.GetId()); err != nil {
		return nil, err
	}

	return atLeaderOnce(ctx, s, pb.Coordinator_Report_FullMethodName, req, func(l *coordinator.Leadership) (*pb.ReportResponse, error) {
		l.Reports.NoteRollback(access.CallerOf(ctx), req.GetId(), req.GetReport())
		return &pb.ReportResponse{}, nil
	})
}

// ListReports returns the recent transactions that the caller may see.
func (s *Server) ListReports(ctx context.Context, req *pb.ListReportsRequest) (*pb.ListReportsResponse, error) {
	err := cmp.Or(
		checkOptional(fsm.CheckID, "id", req.GetId()),
		checkOptional(fsm.CheckParticipant, "participant", req.GetParticipant()),
		require(req.GetLimit() <= maxList, "limit", "1 to 1000", "%d", req.GetLimit()),
		checkMinimum("min_duration", req.GetMinDuration()),
	)
	if err != nil {
		return nil, err
	}
	req.Limit = cmp.Or(req.GetLimit(), defaultList)
	req.Name = rpc.ShortName(req.GetName())

	return atLeaderOnce(ctx, s, pb.Coordinator_ListReports_FullMethodName, req, func(l *coordinator.Leadership) (out *pb.ListReportsResponse, err error) {
		err = s.scan(ctx, func() error {
			out = l.Reports.List(access.CallerOf(ctx), req)
			for _, t := range out.GetTransactions() {
				s.addRecord(access.CallerOf(ctx), t)
			}
			if n := fitCount(out.GetTransactions(), maxListBytes); n < len(out.GetTransactions()) {
				out.Transactions, out.More = out.GetTransactions()[:n], true
			}
			return nil
		})
		return out, err
	})
}

// addRecord adds the present state of a reported transaction, if the log has its id.
func (s *Server) addRecord(caller *access.Caller, t *pb.ReportedTransaction) {
	rec := view(s, func(m *fsm.Machine) *fsm.Txn { return m.TxnOrOutcome(t.GetId()) })
	if rec == nil {
		return
	}

	t.Transaction = s.listed(rec, s.Since())
	t.Transaction.Results = pb.Results_RESULTS_UNSPECIFIED
	for _, b := range t.GetTransaction().GetBranches() {
		b.Result = nil
		if fsm.Settled(b.GetSettled()).NeedsOperator() && caller.SeesParticipant(b.GetParticipant()) {
			t.Doubtful = append(t.Doubtful, b.GetParticipant())
		}
	}
	slices.Sort(t.GetDoubtful())
	t.Doubtful = slices.Compact(t.GetDoubtful())
}

// NameStatistics returns the leader's statistics for each caller and transaction name.
func (s *Server) NameStatistics(ctx context.Context, req *pb.NameStatisticsRequest) (*pb.NameStatisticsResponse, error) {
	return atLeaderOnce(ctx, s, pb.Inspection_NameStatistics_FullMethodName, req, func(l *coordinator.Leadership) (out *pb.NameStatisticsResponse, err error) {
		err = s.scan(ctx, func() error {
			out = l.Reports.NameStatistics()
			return nil
		})
		return out, err
	})
}

package reports

import (
	"cmp"
	"net/http"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/byname"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file turns reports and decisions into the statistics of package byname. Each transaction is counted where it
// ends: in the report of its rollback, at its decision, or when an agent finds it abandoned.

const (
	// causeConcurrencyLimit is the cause of the transactions that their caller did not begin (L18).
	causeConcurrencyLimit = "CONCURRENCY_LIMIT"
	maxRejections         = 16
)

// isFault reports whether a rollback was caused by a failure. One that the application chose, as for a declined
// payment, is not a fault.
func isFault(failure pb.Report_Failure) bool {
	switch failure {
	case pb.Report_FAILURE_UNSPECIFIED, pb.Report_APPLICATION_ERROR, pb.Report_ROLLBACK_ONLY, pb.Report_CANCELED:
		return false
	}
	return true
}

// isFaultOfAbort is like isFault, for an abort in the log.
func isFaultOfAbort(code pb.Reason_Code) bool {
	switch code {
	case pb.Reason_APPLICATION, pb.Reason_CONDITION, pb.Reason_CONSTRAINT, pb.Reason_REQUESTED:
		return false
	}
	return true
}

// key returns the row in which r is counted.
func (r *reported) key() byname.Key {
	if isAbandoned := r.run != ""; isAbandoned {
		return byname.Key{Caller: byname.Unknown, Name: byname.Abandoned}
	}
	return byname.Key{Caller: r.caller, Name: cmp.Or(r.report.GetName(), byname.Unnamed)}
}

// countRollback counts a transaction that has no decision.
func (s *Store) countRollback(r *reported) {
	e := byname.Ending{Key: r.key(), Result: byname.Rollback, Duration: r.report.GetDuration().AsDuration(), Count: 1}
	if failure := r.report.GetFailure(); isFault(failure) {
		e.Result = byname.Fault
		e.Cause = byname.Cause{Kind: failure.String(), Dependency: cmp.Or(r.report.GetParticipant(), serviceAtFault(r.report))}
	}
	s.ByName.Add(e)
}

// serviceAtFault returns the last service that did not answer, failed, or returned no receipt, or else "".
func serviceAtFault(report *pb.Report) string {
	switch report.GetFailure() {
	case pb.Report_UNAVAILABLE, pb.Report_RUN_TIMEOUT, pb.Report_MISSING_RECEIPT, pb.Report_EXHAUSTED, pb.Report_LOST_HOLD:
	default: // the application may have tolerated a failed call, and then failed for another reason
		return ""
	}

	for _, call := range slices.Backward(report.GetCalls()) {
		hasFailed := call.GetStatus() == 0 || call.GetStatus() >= http.StatusInternalServerError
		switch {
		case call.GetReceipt() == pb.Report_Call_MISSING_DOWNSTREAM: // the report cannot name that service
			return ""
		case call.GetReceipt() == pb.Report_Call_MISSING, hasFailed:
			return call.GetService()
		}
	}
	return ""
}

// countDecision counts a transaction that the leader has decided after the given time. report is nil if there was none,
// or if an earlier leader got it. The result is that of byname.Table.Add.
func (s *Store) countDecision(rec *fsm.Txn, submitter string, report *pb.Report, decidedAfter time.Duration) (isSample bool) {
	isInteractive := rec.Run != "" || rec.Name != ""
	e := byname.Ending{
		Key:    byname.Key{Caller: submitter, Name: byname.Submitted},
		Result: byname.Commit, Duration: report.GetDuration().AsDuration() + decidedAfter, Count: 1,
	}
	if isInteractive {
		e.Name = cmp.Or(rec.Name, byname.Unnamed)
	}

	if rec.Reason != nil {
		switch code := pb.Reason_Code(rec.Reason.Code); {
		case isInteractive && code == pb.Reason_CONFLICT:
			return false // the caller retries under a new id, and that run is counted
		case isFaultOfAbort(code):
			e.Result = byname.Fault
			e.Cause = byname.Cause{Kind: code.String(), Dependency: rec.Reason.Participant}
		default:
			e.Result = byname.Rollback
		}
	}
	return s.ByName.Add(e)
}

// NoteRejections counts the transactions that a caller's concurrency limit has rejected. They travel in the report of
// another transaction.
func (s *Store) NoteRejections(caller *access.Caller, report *pb.Report) {
	rejections := report.GetRejections()
	for _, r := range rejections[:min(len(rejections), maxRejections)] {
		if r.GetCount() == 0 {
			continue
		}
		s.ByName.Add(byname.Ending{
			Key:    byname.Key{Caller: caller.String(), Name: cmp.Or(cleanName(r.GetName()), byname.Unnamed)},
			Result: byname.Fault, Cause: byname.Cause{Kind: causeConcurrencyLimit}, Count: r.GetCount(),
		})
	}
}

// NameStatistics summarizes the last minute's transactions.
func (s *Store) NameStatistics() *pb.NameStatisticsResponse { return s.ByName.Statistics(s.AlertAfter) }

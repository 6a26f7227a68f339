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

// The causes of faults, besides the names of a Report.Failure or a Reason.Code.
const (
	causeConcurrencyLimit = "CONCURRENCY_LIMIT" // the caller did not let the transaction begin (L18)
	causeServiceError     = "SERVICE_ERROR"     // the application gave up after its last call got a 5xx status
	causeNoAnswer         = "NO_ANSWER"         // the same after it got no answer
)

// The leader reads this many entries of a report's counts.
const maxRejections, maxSuccesses = 16, 100

// faultOf returns the cause of a rollback if something is known to have broken. A rollback that the application chose,
// as for a declined payment, is not a fault.
func faultOf(report *pb.Report) (_ byname.Cause, isFault bool) {
	switch failure := report.GetFailure(); failure {
	case pb.Report_FAILURE_UNSPECIFIED, pb.Report_APPLICATION_ERROR, pb.Report_ROLLBACK_ONLY, pb.Report_CANCELED:
	default:
		return byname.Cause{Kind: failure.String(), Dependency: cmp.Or(report.GetParticipant(), serviceAtFault(report))}, true
	}

	calls := report.GetCalls()
	if len(calls) == 0 {
		return byname.Cause{}, false
	}
	last := calls[len(calls)-1]

	// An application that calls services concurrently drops the other calls once one has declined. If the last call had
	// failed by itself, the library would have reported UNAVAILABLE.
	isDecline := func(call *pb.Report_Call) bool { return call.GetStatus()/100 == 4 }
	wasDropped := report.GetFailure() == pb.Report_APPLICATION_ERROR && slices.ContainsFunc(calls, isDecline)

	switch {
	case last.GetStatus() >= http.StatusInternalServerError:
		return byname.Cause{Kind: causeServiceError, Dependency: last.GetService()}, true
	case last.GetStatus() == 0 && !wasDropped:
		return byname.Cause{Kind: causeNoAnswer, Dependency: last.GetService()}, true
	}
	return byname.Cause{}, false
}

// isFaultOfAbort is like faultOf, for an abort in the log.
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

// countRollback counts a transaction that has no decision. See byname.Ending for isRepeat.
func (s *Store) countRollback(r *reported, isRepeat bool) {
	e := byname.Ending{
		Key: r.key(), Result: byname.Rollback, Duration: r.report.GetDuration().AsDuration(), Count: 1,
		Participants: distinct(r.participants), IsRepeat: isRepeat,
	}
	if cause, isFault := faultOf(r.report); isFault {
		e.Result = byname.Fault
		e.Cause = cause
	}
	s.ByName.Add(e)
}

// distinct returns the names in order, each once.
func distinct(names []string) []string { return slices.Compact(slices.Sorted(slices.Values(names))) }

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
func (s *Store) countDecision(rec *fsm.Txn, submitter string, report *pb.Report, participants []string, decidedAfter time.Duration) (isSample bool) {
	isInteractive := rec.Run != "" || rec.Name != ""
	e := byname.Ending{
		Key:    byname.Key{Caller: submitter, Name: byname.Submitted},
		Result: byname.Commit, Duration: report.GetDuration().AsDuration() + decidedAfter, Count: 1, Participants: participants,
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

// NoteCounts counts the earlier transactions that a report mentions: those that succeeded without the cluster, and those
// that the caller's concurrency limit has rejected.
func (s *Store) NoteCounts(caller *access.Caller, report *pb.Report) {
	add := func(counts []*pb.Report_Count, limit int, e byname.Ending) {
		for _, c := range counts[:min(len(counts), limit)] {
			e.Key = byname.Key{Caller: caller.String(), Name: cmp.Or(cleanName(c.GetName()), byname.Unnamed)}
			e.Count = c.GetCount()
			if e.Count > 0 {
				s.ByName.Add(e)
			}
		}
	}

	// Their order is unknown. Successes that came first would be lost on a score of 0, and could not offset the rejections.
	add(report.GetRejections(), maxRejections, byname.Ending{Result: byname.Fault, Cause: byname.Cause{Kind: causeConcurrencyLimit}})
	add(report.GetSuccesses(), maxSuccesses, byname.Ending{Result: byname.Commit})
}

// Alerts returns the alerts for outages and for failing names, if they are firing.
func (s *Store) Alerts() []*pb.Alert { return s.ByName.Alerts(s.AlertAfter) }

// NameStatistics summarizes the last minute's transactions.
func (s *Store) NameStatistics() *pb.NameStatisticsResponse { return s.ByName.Statistics(s.AlertAfter) }

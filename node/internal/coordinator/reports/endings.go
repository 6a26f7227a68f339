package reports

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/node/internal/coordinator/byname"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file turns reports and decisions into the statistics of package byname. Each transaction is counted where it
// ends: in the report of its rollback, at its decision, or once it is clear that its caller has abandoned it.

// The leader reads this many entries of a report's counts.
const maxRejections, maxSuccesses = 16, 100

func (r *reported) ending() ending.Ending {
	return ending.Of(cmp.Or(r.outcome, pb.Outcome_ABORT), r.reason, r.report)
}

// timing returns the fields from which ending.TimeOf divides the time until the decision.
func (r *reported) timing() *pb.ReportedTransaction {
	t := &pb.ReportedTransaction{Report: r.report, Conflicts: delayProto(r.conflicts), Vote: delayProto(r.slowVote)}
	if r.outcome != pb.Outcome_OUTCOME_UNSPECIFIED {
		t.CommitDuration = durationpb.New(r.commitTook)
	}
	return t
}

// delayProto returns nil for the zero Delay.
func delayProto(d ending.Delay) *pb.Delay {
	if d.Took == 0 {
		return nil
	}
	p := &pb.Delay{Duration: durationpb.New(d.Took)}
	if d.Participant != "" {
		p.Participant = &d.Participant
	}
	return p
}

// duration returns the time until the decision or the rollback.
func (r *reported) duration() time.Duration {
	return r.report.GetDuration().AsDuration() + r.commitTook
}

// retries counts those of the caller and those of the cluster.
func (r *reported) retries() uint32 { return r.report.GetRetries() + r.restarts }

func (r *reported) isSlow() bool { return r.duration() >= ending.Slow }

// key returns the row in which r is counted.
func (r *reported) key() byname.Key {
	if r.report.GetFailure() == pb.Report_ABANDONED {
		return byname.Key{Caller: byname.Unknown, Name: byname.Abandoned}
	}
	return byname.Key{Caller: r.caller, Name: cmp.Or(r.report.GetName(), byname.Unnamed)}
}

// count adds a transaction to the statistics and to the log. The result is that of byname.Table.Add.
func (s *Store) count(r *reported) (isSample bool) {
	e := r.ending()
	if e.Result != ending.Commit || r.isSlow() {
		s.lines.add(r, e.Result)
	}

	switch {
	case r.outcome == pb.Outcome_OUTCOME_UNSPECIFIED: // the log counts the others
		s.Counts.addRollback(e.Cause)
	case !r.isSubmitted && r.reason.GetCode() == pb.Reason_CONFLICT:
		return false // the caller retries under a new id, and that run is counted
	}
	return s.ByName.Add(byname.Ending{
		Key: r.key(), Result: e.Result, Cause: byname.Cause{Kind: e.Cause, Dependency: e.Dependency},
		ErrorName: e.ErrorName, Duration: r.duration(), Count: 1, Participants: r.participants,
	})
}

// distinct returns the names in order, each once. It reuses their slice.
func distinct(names []string) []string {
	slices.Sort(names)
	return slices.Compact(names)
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
	add(report.GetRejections(), maxRejections, byname.Ending{Result: ending.Fault, Cause: byname.Cause{Kind: ending.ConcurrencyLimit}})
	add(report.GetSuccesses(), maxSuccesses, byname.Ending{Result: ending.Commit})
}

// Alerts returns the alerts for outages and for failing names, if they are firing.
func (s *Store) Alerts() []*pb.Alert { return s.ByName.Alerts(s.AlertAfter) }

// NameStatistics summarizes the last minute's transactions.
func (s *Store) NameStatistics() *pb.NameStatisticsResponse { return s.ByName.Statistics(s.AlertAfter) }

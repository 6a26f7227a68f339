package ending

import (
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// Spent says where a transaction's time went. The parts add up to the whole.
type Spent struct {
	Waiting     time.Duration // until the first run began
	EarlierRuns time.Duration // from then until the last run began
	Calls       time.Duration // of the last run, while at least one call was in progress
	OwnCode     time.Duration // the rest of the last run
	Unexplained time.Duration // replaces the four parts above if the report has no timing
	Commit      time.Duration // from the arrival of the Submit until the decision, without Conflicts and Vote

	Conflicts, Vote, Delivery Delay // as in pb.ReportedTransaction
}

// Delay is a time for which the leader has waited, and the participant that caused it, if that is known.
type Delay struct {
	Took        time.Duration
	Participant string
}

func delayOf(d *pb.Delay) Delay { return Delay{d.GetDuration().AsDuration(), d.GetParticipant()} }

// TimeOf divides the duration of a transaction. A part that exceeds what is left of the whole, as after rounding, is shortened.
func TimeOf(t *pb.ReportedTransaction) Spent {
	s := Spent{Conflicts: delayOf(t.GetConflicts()), Vote: delayOf(t.GetVote()), Delivery: delayOf(t.GetDelivery())}
	s.Commit = max(t.GetCommitDuration().AsDuration()-s.Conflicts.Took-s.Vote.Took, 0)

	report := t.GetReport()
	left, timing := report.GetDuration().AsDuration(), report.GetTiming()
	if timing == nil {
		s.Unexplained = left
		return s
	}

	lastRun := min(timing.GetLastRun().AsDuration(), left)
	s.Waiting, s.Calls = left-lastRun, min(timing.GetInCalls().AsDuration(), lastRun)
	s.OwnCode = lastRun - s.Calls
	if report.GetRetries() > 0 {
		s.Waiting = min(timing.GetWaited().AsDuration(), s.Waiting)
		s.EarlierRuns = left - lastRun - s.Waiting
	}
	return s
}

// InCaller returns the time before the Submit or the rollback.
func (s Spent) InCaller() time.Duration {
	return s.Waiting + s.EarlierRuns + s.Calls + s.OwnCode + s.Unexplained
}

// Total returns the duration of the transaction.
func (s Spent) Total() time.Duration {
	return s.InCaller() + s.Conflicts.Took + s.Vote.Took + s.Commit + s.Delivery.Took
}

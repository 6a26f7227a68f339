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
	Commit      time.Duration // from the arrival of the Submit until the decision, without Vote
	Vote        time.Duration // the wait for the vote of Voter, if that was slow
	Delivery    time.Duration // from the decision until every participant had applied it, if that was slow

	Voter string
}

// TimeOf divides the duration of a transaction. A part that exceeds what is left of the whole, as after rounding, is shortened.
func TimeOf(t *pb.ReportedTransaction) Spent {
	commit, report := t.GetCommitDuration().AsDuration(), t.GetReport()
	s := Spent{Vote: min(t.GetVoteDuration().AsDuration(), commit), Voter: t.GetSlowVoter(), Delivery: t.GetDeliveryDuration().AsDuration()}
	s.Commit = commit - s.Vote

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

// UntilDecision returns the time until the decision or the rollback, for which the caller has waited.
func (s Spent) UntilDecision() time.Duration {
	return s.Waiting + s.EarlierRuns + s.Calls + s.OwnCode + s.Unexplained + s.Commit + s.Vote
}

// Total returns the duration of the transaction.
func (s Spent) Total() time.Duration { return s.UntilDecision() + s.Delivery }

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
	Commit      time.Duration // from the arrival of the Submit until the decision
}

// TimeOf divides the duration of a transaction. report may be nil. A part that exceeds what is left of the whole, as
// after rounding, is shortened.
func TimeOf(report *pb.Report, commit time.Duration) Spent {
	left, timing := report.GetDuration().AsDuration(), report.GetTiming()
	if timing == nil {
		return Spent{Unexplained: left, Commit: commit}
	}

	lastRun := min(timing.GetLastRun().AsDuration(), left)
	s := Spent{Waiting: left - lastRun, Calls: min(timing.GetInCalls().AsDuration(), lastRun), Commit: commit}
	s.OwnCode = lastRun - s.Calls
	if report.GetRetries() > 0 {
		s.Waiting = min(timing.GetWaited().AsDuration(), s.Waiting)
		s.EarlierRuns = left - lastRun - s.Waiting
	}
	return s
}

// Total returns the duration of the transaction.
func (s Spent) Total() time.Duration {
	return s.Waiting + s.EarlierRuns + s.Calls + s.OwnCode + s.Unexplained + s.Commit
}

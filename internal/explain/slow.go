package explain

import (
	"cmp"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// TimeSpent is a part of a transaction's duration. The field comments appear in docs/reference/json.md.
type TimeSpent struct {
	// waiting, earlier_runs, calls, own_code, conflicts, vote, commit or delivery. If the caller has not reported the first four, run replaces them.
	Part    string  `json:"part"`
	Text    string  `json:"text"` // The same in words.
	Seconds float64 `json:"seconds"`
}

type partOfTime struct {
	name, text, advice string
	took               time.Duration
}

// partsOf returns the parts that apply to a transaction, in the order in which they passed.
func partsOf(s ending.Spent) (parts []partOfTime) {
	add := func(applies bool, name string, took time.Duration, text, advice string) {
		if applies {
			parts = append(parts, partOfTime{name, text, advice, took})
		}
	}
	isDivided := s.Unexplained == 0 && s.InCaller() > 0

	add(isDivided, "waiting", s.Waiting, "waiting to begin",
		"A transaction waits to begin while the cluster has no leader, or while the caller limits its concurrency after an overload. "+
			"Look for an election or for EXHAUSTED faults at that time.")
	add(s.EarlierRuns > 0, "earlier_runs", s.EarlierRuns, "in earlier runs and the pauses after them", "")
	add(isDivided, "calls", s.Calls, "in calls to services",
		"The time of a call includes the network, and the service's waits for connections and locks.")
	add(isDivided, "own_code", s.OwnCode, "in the caller's own code",
		"The caller's own time includes its SQL statements, their waits for locks, and calls made as outside work. "+
			"Move slow work out of the transaction, which holds its locks meanwhile.")
	add(s.Unexplained > 0, "run", s.Unexplained, "in the caller and its calls",
		"The caller lists its calls only if this part takes a second or more, and older libraries never do.")
	add(s.Conflicts.Took > 0, "conflicts", s.Conflicts.Took, "waiting for locks"+IfSet(" at %s", s.Conflicts.Participant),
		"Another transaction held a lock that a payload needed, so the cluster retried. Run 'concordat tx explain' during such a wait to see the holder.")
	add(s.Vote.Took > 0, "vote", s.Vote.Took, "waiting for the vote of "+cmp.Or(s.Vote.Participant, "a participant"),
		"That participant was slow or unreachable, or its branch waited for a lock. Look in its log, and run 'concordat doctor' if that recurs.")
	add(s.Commit > 0, "commit", s.Commit, "in the commit",
		"The commit waits for the votes of payloads, for the cluster's log, and for any pause of commits. Run 'concordat doctor' if it stays slow.")
	add(s.Delivery.Took > 0, "delivery", s.Delivery.Took, "delivering the decision"+IfSet(" to %s", s.Delivery.Participant), "")
	return parts
}

// timeOf returns nil unless the transaction was slow.
func timeOf(s ending.Spent) (list []TimeSpent) {
	if s.Total() < ending.Slow {
		return nil
	}
	for _, p := range partsOf(s) {
		list = append(list, TimeSpent{Part: p.name, Text: p.text, Seconds: p.took.Seconds()})
	}
	return list
}

// describeSlowRun says where a slow commit spent the largest part of its time. After a failure, the cause matters more.
func (e *Explanation) describeSlowRun(t *pb.ReportedTransaction) {
	spent := ending.TimeOf(t)
	until := ""
	if spent.Delivery.Took > 0 { // describeSlowDelivery takes that time from the record, which outlasts a failover
		spent.Delivery, until = ending.Delay{}, " until the decision"
	}
	if spent.Total() < ending.Slow || t.GetOutcome() != pb.Outcome_COMMIT || t.GetCommitDuration() == nil {
		return
	}

	longest := slices.MaxFunc(partsOf(spent), func(a, b partOfTime) int { return cmp.Compare(a.took, b.took) })
	e.Summary += " It took " + DurationText(spent.Total()) + until + ", of which " + DurationText(longest.took) + " was spent " + longest.text + "."
	if longest.name == "calls" {
		longest.advice = IfSet("The slowest service was %s, so look in its log. ", ending.SlowService(t.GetReport())) + longest.advice
	}
	e.replaceNothingToDo(longest.advice)
}

// describeSlowDelivery adds the time after the decision, during which the branches still held their locks.
func (e *Explanation) describeSlowDelivery() {
	t := e.Transaction
	if t.GetState() != pb.State_STATE_COMMITTED || t.GetDecidedAt() == nil || t.GetFinishedAt() == nil || Caveat(t) != "" {
		return
	}
	if took := t.GetFinishedAt().AsTime().Sub(t.GetDecidedAt().AsTime()); took >= ending.Slow {
		e.Summary += " After the decision, it took " + DurationText(took) + " until every participant had applied it."
		e.replaceNothingToDo("A participant was slow or unreachable, or the leader changed. Run 'concordat doctor' if that recurs.")
	}
}

// replaceNothingToDo withdraws the advice that no action is needed, and adds text unless that is empty.
func (e *Explanation) replaceNothingToDo(text string) {
	e.Advice = slices.DeleteFunc(e.Advice, func(a Advice) bool { return a.Text == nothingToDo })
	if text != "" {
		e.Advice = append(e.Advice, Advice{Text: text})
	}
}

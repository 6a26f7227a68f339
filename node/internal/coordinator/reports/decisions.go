package reports

import (
	"cmp"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file keeps the transactions that have a decision in the log, whether they are interactive or submitted.

// Voting says what a transaction has waited for before its decision.
type Voting struct {
	Restarts    uint32       // after lock conflicts
	Conflicts   ending.Delay // until its last attempt began, or ended in a conflict too
	SlowestVote ending.Delay // of that attempt
}

// Decided is a transaction that NoteDecision has seen. The zero value is one that an earlier leader has decided.
type Decided struct{ reported *reported }

// NoteDecision keeps the report of the Submit that began a transaction, now that rec has its decision. Repeated Submits
// therefore add no entry. report is a result of Clean, or nil; age is the time since the Submit.
func (s *Store) NoteDecision(rec *fsm.Txn, report *pb.Report, age time.Duration, v Voting) Decided {
	if rec.MayHaveCommitted() {
		return Decided{}
	}

	r := newDecided(rec, report, age)
	r.restarts = v.Restarts
	if age >= ending.Slow {
		r.conflicts = v.Conflicts
		if 2*v.SlowestVote.Took > age-v.Conflicts.Took {
			r.slowVote = v.SlowestVote
		}
	}
	r.endedWait = s.endedWaitOf(r)

	switch isSample := s.count(r); {
	case r.outcome == pb.Outcome_ABORT:
		s.keepFailure(r)
	case r.report.GetRetries() > 0:
		s.retried.Add(r.caller, r)
		s.Counts.addRetried()
	case r.isSlow():
		s.slow.Add(r.caller, r)
	case r.restarts > 0:
		s.retried.Add(r.caller, r)
	case isSample:
		s.sampled.Add(r.caller, r)
	default:
		s.committed.Add(r.caller, r)
	}
	return Decided{r}
}

// NoteDelivery is called when no branch of rec awaits the decision any longer. age is the time since the Submit, and
// last is the participant whose acknowledgement came last, or "".
func (s *Store) NoteDelivery(d Decided, rec *fsm.Txn, age time.Duration, last string) {
	r := d.reported
	if r == nil {
		if rec.MayHaveCommitted() {
			return
		}
		decidedAfter := min(time.Duration(rec.DecidedAfterMS)*time.Millisecond, age)
		r = newDecided(rec, nil, decidedAfter)
		r.endedAt = r.endedAt.Add(decidedAfter - age)
	}

	r.delivery.Store(&ending.Delay{Took: time.Since(r.endedAt), Participant: last})
	if r.slowDelivery().Took > 0 {
		s.slowlyDelivered.Add(r.caller, r)
	}
}

// submittedReport stands in for the report of a submitted transaction without a name.
var submittedReport = &pb.Report{Name: ending.Submitted}

// NameOf returns the name by which a filter selects the transaction of a record.
func NameOf(rec *fsm.Txn) string {
	if rec.Run == "" && !rec.Refused {
		return cmp.Or(rec.Name, ending.Submitted)
	}
	return rec.Name
}

// newDecided describes a transaction that was decided just now. report may be nil.
func newDecided(rec *fsm.Txn, report *pb.Report, commitTook time.Duration) *reported {
	names := make([]string, len(rec.Branches))
	for i, b := range rec.Branches {
		names[i] = b.Participant
	}
	r := &reported{
		id: rec.ID, caller: rec.Submitter, report: report, endedAt: time.Now(), participants: distinct(names),
		outcome: replicated.OutcomeOf(rec.State), commitTook: commitTook, isSubmitted: rec.Run == "",
	}
	if rec.Reason != nil {
		r.reason = &pb.Reason{Code: pb.Reason_Code(rec.Reason.Code), Participant: rec.Reason.Participant}
	}
	switch {
	case r.isSubmitted && rec.Name == "":
		r.report = submittedReport
	case report == nil:
		r.report = &pb.Report{Name: rec.Name}
	}
	return r
}

// slowDelivery returns the time since the decision during which a branch has awaited it, or zero if that is short.
func (r *reported) slowDelivery() ending.Delay {
	d := cmp.Or(r.delivery.Load(), &ending.Delay{Took: time.Since(r.endedAt)})
	if r.outcome == pb.Outcome_OUTCOME_UNSPECIFIED || d.Took < ending.Slow {
		return ending.Delay{}
	}
	return *d
}

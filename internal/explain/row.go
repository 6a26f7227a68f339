package explain

import (
	"cmp"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Row is one line in any list of transactions, of the command line or the console. It is built from the record in the
// log, from a report, or from both. If there is a record, the state is always its own.
type Row struct {
	ID            string       `json:"id"`
	Name          string       `json:"name,omitempty"` // its own, and not one that stands for a missing name
	Caller        string       `json:"caller,omitempty"`
	State         string       `json:"state"`
	Participants  []string     `json:"participants,omitempty"`
	Waiting       []string     `json:"waiting,omitempty"`  // the participants that have yet to vote or to acknowledge
	Reason        string       `json:"reason,omitempty"`   // why it was aborted, and its Caveat
	Cause         string       `json:"cause,omitempty"`    // from the report
	Call          *Call        `json:"call,omitempty"`     // the call that explains the cause
	IsDoubtful    bool         `json:"doubtful,omitempty"` // a participant may not have applied the decision
	NeedsOperator bool         `json:"needs_operator,omitempty"`
	Time          time.Time    `json:"time,omitzero"`    // of its Submit, or else of its report
	Report        *Interactive `json:"report,omitempty"` // if the leader has one

	record *pb.TransactionResponse
}

// RowOf returns the row of a transaction in the log.
func RowOf(t *pb.TransactionResponse) Row { return Row{}.withRecord(t) }

// Row returns the row of a recent transaction.
func (i *Interactive) Row() Row {
	r := Row{
		ID: i.ID, Name: ownName(i.Name), Caller: i.Caller, State: i.State, Participants: i.Participants,
		Cause: i.Ending.String(), Time: i.Ended, Report: i,
	}
	if call, found := i.BlamedCall(); found {
		r.Call = &call
	}
	return r.withRecord(i.record)
}

func (r Row) withRecord(t *pb.TransactionResponse) Row {
	if t == nil {
		return r
	}

	r.record = t
	r.ID, r.Name, r.Caller, r.State = t.GetId(), cmp.Or(t.GetName(), r.Name), cmp.Or(t.GetCaller(), r.Caller), StateName(t.GetState())
	r.Waiting, r.Reason, r.IsDoubtful, r.NeedsOperator = WaitsFor(t), ProblemText(t), Caveat(t) != "", t.GetNeedsOperator()
	if !t.GetOutcomeOnly() {
		r.Participants = nil
		for _, b := range t.GetBranches() {
			r.Participants = append(r.Participants, b.GetParticipant())
		}
		slices.Sort(r.Participants)
		r.Participants = slices.Compact(r.Participants)
	}
	if t.GetBegunAt() != nil {
		r.Time = t.GetBegunAt().AsTime()
	}
	return r
}

// StateText returns the state for a terminal, with any heuristic outcome, and a ! if it needs an operator.
func (r Row) StateText() string {
	text := r.State
	if h := r.record.GetHeuristic(); h != pb.Heuristic_HEURISTIC_NONE {
		text += " " + h.String()
	}
	if r.NeedsOperator {
		text += "!"
	}
	return text
}

// Caveat is like the function Caveat.
func (r Row) Caveat() string { return Caveat(r.record) }

func ownName(name string) string {
	if name == ending.Submitted {
		return ""
	}
	return name
}

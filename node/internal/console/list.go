package console

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// row is one line in a list of transactions. It is built from a log record, a caller's report, or both. It is much
// cheaper to encode than the protobuf message.
type row struct {
	ID            string               `json:"id"`
	Name          string               `json:"name,omitempty"`
	Caller        string               `json:"caller,omitempty"`
	State         string               `json:"state"`
	Participants  []string             `json:"participants,omitempty"`
	Waiting       []string             `json:"waiting,omitempty"`  // the participants that have yet to vote or to acknowledge
	Reason        string               `json:"reason,omitempty"`   // takes precedence over Cause
	Cause         string               `json:"cause,omitempty"`    // from the report
	Call          *explain.Call        `json:"call,omitempty"`     // the call that explains the cause
	IsDoubtful    bool                 `json:"doubtful,omitempty"` // a participant may not have applied the decision
	NeedsOperator bool                 `json:"needs_operator,omitempty"`
	Time          time.Time            `json:"time,omitzero"`    // of its Submit, or else of its report
	Report        *explain.Interactive `json:"report,omitempty"` // if its caller has sent one
}

func loggedRow(t *pb.TransactionResponse) row {
	r := row{
		ID: t.GetId(), Name: t.GetName(), Caller: t.GetCaller(), State: t.GetState().String(), Waiting: explain.WaitsFor(t),
		Reason: explain.ProblemText(t), IsDoubtful: explain.Caveat(t) != "", NeedsOperator: t.GetNeedsOperator(),
	}
	for _, b := range t.GetBranches() {
		r.Participants = append(r.Participants, b.GetParticipant())
	}
	slices.Sort(r.Participants)
	r.Participants = slices.Compact(r.Participants) // as in a report
	if t.GetBegunAt() != nil {
		r.Time = t.GetBegunAt().AsTime()
	}
	return r
}

func reportedRow(t explain.Interactive) row {
	r := row{ID: t.ID, Name: t.Name, Caller: t.Caller, State: "STATE_" + t.State, Participants: t.Participants, Time: t.Ended}
	r.Reason, r.IsDoubtful = t.Caveat(), len(t.Doubtful) > 0
	r.addReport(t)
	return r
}

// addReport keeps a report that r has already, because a chosen id can have several, and the first is the newest.
func (r *row) addReport(t explain.Interactive) {
	if r.Report != nil {
		return
	}
	r.Report, r.Cause = &t, t.Ending.String()
	if call, found := t.BlamedCall(); found {
		r.Call = &call
	}
}

// readTransactions takes the query of GET /v1/transactions. The log lacks the interactive transactions that rolled back
// before their Submit, so the page with the newest transactions of all states also gets the latest of those.
func readTransactions(ctx context.Context, c *client.Client, r *http.Request) (any, error) {
	req := &pb.ListRequest{}
	if err := jsonform.ParseQuery(r.URL.RawQuery, req); err != nil {
		return nil, err
	}
	req.Limit = min(cmp.Or(req.GetLimit(), pageSize), pageSize)
	list, err := c.List(ctx, req)
	if err != nil {
		return nil, err
	}
	rows := []row{}
	for _, t := range list.GetTransactions() {
		rows = append(rows, loggedRow(t))
	}

	newest := &pb.ListRequest{Order: pb.Order_NEWEST_FIRST, Participant: req.GetParticipant(), Limit: req.GetLimit()}
	if proto.Equal(req, newest) {
		// Only a leader has reports, and the list must work without one.
		ctx, cancel := context.WithTimeout(ctx, probeTimeout)
		defer cancel()
		failures, _, _ := explain.ListInteractive(ctx, c, &pb.ListReportsRequest{Failed: true, Participant: req.GetParticipant(), Limit: req.GetLimit()})
		rows = addFailures(rows, failures, list.GetMore())
	}
	return object{"rows": rows, "next": list.GetNext()}, nil
}

// addFailures merges two lists that are sorted newest first. If the log has more rows, it leaves out the rollbacks that
// are older than this page.
func addFailures(rows []row, failures []explain.Interactive, more bool) []row {
	for _, report := range failures {
		same := slices.IndexFunc(rows, func(r row) bool { return r.ID == report.ID })
		older := slices.IndexFunc(rows, func(r row) bool { return r.Time.Before(report.Ended) })
		switch {
		case same >= 0:
			rows[same].addReport(report)
		case report.State != explain.RolledBack: // it is on another page
		case older >= 0:
			rows = slices.Insert(rows, older, reportedRow(report))
		case !more:
			rows = append(rows, reportedRow(report))
		}
	}
	return rows
}

// readReports lists recent interactive transactions. It takes the query of GET /v1/reports.
func readReports(ctx context.Context, c *client.Client, r *http.Request) (any, error) {
	req := &pb.ListReportsRequest{}
	if err := jsonform.ParseQuery(r.URL.RawQuery, req); err != nil {
		return nil, err
	}
	reports, more, err := explain.ListInteractive(ctx, c, req)
	rows := []row{}
	for _, t := range reports {
		rows = append(rows, reportedRow(t))
	}

	// A new leader has no reports yet, but the log has the names of its transactions.
	if onlyByName := req.GetName() != "" && !req.GetFailed() && req.GetMinDuration() == nil; onlyByName && len(rows) == 0 && err == nil {
		list, err := c.List(ctx, &pb.ListRequest{Name: req.GetName(), Participant: req.GetParticipant(), Order: pb.Order_NEWEST_FIRST, Limit: req.GetLimit()})
		for _, t := range list.GetTransactions() {
			if t.GetCaller() == cmp.Or(req.GetCaller(), t.GetCaller()) {
				rows = append(rows, loggedRow(t))
			}
		}
		return object{"rows": rows, "more": list.GetMore(), "from_log": true}, err
	}
	return object{"rows": rows, "more": more}, err
}

package console

import (
	"cmp"
	"context"
	"net/http"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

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
	rows := []explain.Row{}
	for _, t := range list.GetTransactions() {
		rows = append(rows, explain.RowOf(t))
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
func addFailures(rows []explain.Row, failures []explain.Interactive, more bool) []explain.Row {
	for _, report := range failures {
		same := slices.IndexFunc(rows, func(r explain.Row) bool { return r.ID == report.ID })
		older := slices.IndexFunc(rows, func(r explain.Row) bool { return r.Time.Before(report.Ended) })
		switch {
		case same >= 0:
			if rows[same].Report == nil { // a chosen id can have several, and the first is the newest
				rows[same] = report.Row()
			}
		case report.State != explain.RolledBack: // it is on another page
		case older >= 0:
			rows = slices.Insert(rows, older, report.Row())
		case !more:
			rows = append(rows, report.Row())
		}
	}
	return rows
}

// readReports lists recent transactions. It takes the query of GET /v1/reports.
func readReports(ctx context.Context, c *client.Client, r *http.Request) (any, error) {
	req := &pb.ListReportsRequest{}
	if err := jsonform.ParseQuery(r.URL.RawQuery, req); err != nil {
		return nil, err
	}
	reports, more, err := explain.ListInteractive(ctx, c, req)
	rows := []explain.Row{}
	for _, t := range reports {
		rows = append(rows, t.Row())
	}

	// A new leader has no reports yet, but the log has the names of its transactions.
	if onlyByName := req.GetName() != "" && !req.GetFailed() && req.GetMinDuration() == nil; onlyByName && len(rows) == 0 && err == nil {
		list, err := c.List(ctx, &pb.ListRequest{Name: req.GetName(), Participant: req.GetParticipant(), Order: pb.Order_NEWEST_FIRST, Limit: req.GetLimit()})
		for _, t := range list.GetTransactions() {
			if t.GetCaller() == cmp.Or(req.GetCaller(), t.GetCaller()) {
				rows = append(rows, explain.RowOf(t))
			}
		}
		return object{"rows": rows, "more": list.GetMore(), "from_log": true}, err
	}
	return object{"rows": rows, "more": more}, err
}

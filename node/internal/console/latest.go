package console

import (
	"context"
	"net/http"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// latestRows is the number of transactions on the first page.
const latestRows = 5

// latestRow is a transaction of the log, a reported one, or both.
type latestRow struct {
	row
	Report *explain.Interactive `json:"report,omitempty"`
	Time   time.Time            `json:"time"` // of its report, or else of its Submit
}

// readLatest returns the newest transactions of both kinds. It needs two lists: the log lacks the interactive
// transactions that rolled back before their Submit, and only interactive transactions have reports.
func readLatest(ctx context.Context, c *client.Client, _ *http.Request) (any, error) {
	logged, err := c.List(ctx, &pb.ListRequest{Order: pb.Order_NEWEST_FIRST, Limit: latestRows})
	if err != nil {
		return nil, err
	}
	reports, _, err := explain.ListInteractive(ctx, c, &pb.ListReportsRequest{Limit: latestRows})
	return object{"rows": mergeLatest(logged.GetTransactions(), reports)}, err
}

// mergeLatest returns one row for each id, newest first. If both lists have an id, the state is that of the log.
func mergeLatest(logged []*pb.TransactionResponse, reports []explain.Interactive) []latestRow {
	rows := []latestRow{}
	for _, t := range logged {
		r := rowOf(t)
		r.Participants = slices.Compact(slices.Sorted(slices.Values(r.Participants))) // as in a report
		rows = append(rows, latestRow{row: r, Time: r.Begun})
	}

	for _, report := range reports {
		switch i := slices.IndexFunc(rows, func(r latestRow) bool { return r.ID == report.ID }); {
		case i < 0:
			r := row{ID: report.ID, State: "STATE_" + report.State, Participants: report.Participants}
			rows = append(rows, latestRow{row: r, Report: &report, Time: report.Ended})
		case rows[i].Report == nil: // a chosen id can have several reports, and the first is the newest
			rows[i].Report = &report
			rows[i].Time = report.Ended
		}
	}

	slices.SortStableFunc(rows, func(a, b latestRow) int { return b.Time.Compare(a.Time) })
	return rows[:min(len(rows), latestRows)]
}

package main

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/client"
)

func newTxStatsCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "stats",
		Short: "Show the throughput, commits, faults and latency of each transaction name",
		Long: `Show the last minute's transactions for each name and caller: their throughput, their
shares of commits and faults, their latency, and the most frequent cause of the faults.
A name stays listed for an hour, with the result and age of its last transaction.

The rest are rollbacks that the application chose, as for a declined payment. A ! marks
a name whose share of faults has stayed high, which raises the alert failing_transactions.
To see examples, run 'concordat tx list --failed --name NAME'.

The leader keeps these numbers in memory, so they start again when the leader changes.
Read-only transactions and one-phase commits are counted with their caller's next report.`,
		Example: `  concordat tx stats
  concordat tx stats -o json`,
	}
	return a.query(cmd, func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		names, err := explain.ListNames(ctx, c)
		latency := func(seconds *float64) string {
			if seconds == nil {
				return ""
			}
			return explain.SecondsText(*seconds)
		}

		t := table("NAME", "CALLER", "PER SECOND", "COMMITS", "FAULTS", "P50", "P99", "LAST", "MOST FREQUENT CAUSE")
		for _, n := range names {
			share := func(share float64) string { return when(n.PerSecond > 0, explain.ShareText(share)) }
			faults := share(n.FaultShare) + when(n.Failing && !n.Recovering, "!") + when(n.Recovering, " (recovering)")
			last := fmt.Sprintf("%s %s ago", n.LastResult, explain.DurationText(max(time.Since(n.LastEnded), 0).Round(time.Second)))
			t.row(n.Name, n.Caller, fmt.Sprintf("%.2f", n.PerSecond), share(n.CommitShare), faults,
				latency(n.P50Seconds), latency(n.P99Seconds), last, n.CauseText())
		}
		items := mapped(names, jsonValue)
		return &output{value: object{"names": items}, lines: items, text: t}, err
	})
}

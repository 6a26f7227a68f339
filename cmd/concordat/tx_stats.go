package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/client"
)

func newTxStatsCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "stats",
		Short: "Show the throughput, faults and latency of each transaction name",
		Long: `Show the last minute's transactions for each name and caller: their throughput, their
share of faults, their latency, and the most frequent cause of the faults.

A rollback that the application chose, as for a declined payment, is not a fault. A ! marks
a name whose share of faults has stayed high, which raises the alert failing_transactions.
To see examples, run 'concordat tx list --failed --name NAME'.

The leader keeps these numbers in memory, so they start again when the leader changes.
Read-only transactions and one-phase commits count only when they fail, which inflates
their share of faults.`,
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

		t := table("NAME", "CALLER", "PER SECOND", "FAULTS", "P50", "P99", "MOST FREQUENT CAUSE")
		for _, n := range names {
			faults := fmt.Sprintf("%.3g%%", 100*n.FaultShare) + when(n.Failing, "!")
			t.row(n.Name, n.Caller, fmt.Sprintf("%.2f", n.PerSecond), faults, latency(n.P50Seconds), latency(n.P99Seconds), n.Cause+explain.IfSet(" at %s", n.Dependency))
		}
		items := mapped(names, jsonValue)
		return &output{value: object{"names": items}, lines: items, text: t}, err
	})
}

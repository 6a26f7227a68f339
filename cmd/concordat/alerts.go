package main

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newAlertsCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:     "alerts",
		Short:   "List problems that need attention",
		Example: "  concordat alerts list",
	}, newAlertsListCommand(a))
}

func newAlertsListCommand(a *app) *cobra.Command {
	return a.diagnostic(&cobra.Command{
		Use:   "list",
		Short: "List the alerts of the cluster, its nodes and its participants",
		Long: `List the active alerts. The leader reports those of the cluster; each node and each
participant reports its own. Nodes and participants that do not respond within a
second are named in the output.`,
		Example: `  concordat alerts list
  concordat alerts list -o json`,
	}, func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		resp, err := c.ListAlerts(ctx)
		out := &output{value: resp, lines: mapped(resp.GetAlerts(), jsonValue), text: alertsText(resp.GetAlerts())}
		t := out.text
		if a.format == formatLines { // stdout must contain only alerts
			t = new(text)
			out.note = t
		}
		t.lines("no answer from %s: their alerts are not listed", strings.Join(resp.GetSilent(), ", "))
		return out, err
	})
}

func alertsText(alerts []*pb.Alert) *text {
	if len(alerts) == 0 {
		return line("No alerts.")
	}
	t := table("SEVERITY", "ALERT", "SOURCE", "PARTICIPANT", "SINCE", "COUNT", "FAILED CALLS", "SUMMARY")
	for _, al := range alerts {
		t.row(strings.ToLower(al.GetSeverity().String()), al.GetName(), al.GetSource(), al.GetParticipant(),
			timeText(al.GetStartsAt()), al.GetCount(), al.GetRetries(), al.GetSummary())
	}
	for _, al := range alerts {
		t.line("\n%s, %s: %s", al.GetSource(), al.GetName(), al.GetAction())
		if ids := al.GetTransactions(); len(ids) > 0 {
			more := max(0, int(al.GetCount())-len(ids))
			t.line("  transactions, oldest first: %s%s", strings.Join(ids, ", "), explain.IfSet(" and %d more", more))
		}
	}
	return t
}

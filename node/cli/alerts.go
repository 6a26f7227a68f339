package cli

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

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
	cmd := &cobra.Command{
		Use:   "list",
		Short: "List the alerts of the cluster, its nodes and its participants",
		Long: `List the active alerts. The leader reports those of the cluster; each node and each
participant reports its own. Nodes and participants that do not respond within a
second are named in the output.`,
		Example: `  concordat alerts list
  concordat alerts list -o json`,
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, _ []string) error {
		resp, err := c.ListAlerts(ctx)
		if err != nil {
			return err
		}
		if out.format == formatLines { // stdout must contain only alerts
			fmt.Fprint(a.stderr, silentLine(resp))
		}
		return printList(out, message{resp}, messages(resp.GetAlerts()), func(w io.Writer) { alertsTable(w, resp) })
	})
}

func alertsTable(w io.Writer, resp *pb.ListAlertsResponse) {
	if len(resp.GetAlerts()) == 0 {
		fmt.Fprintln(w, "No alerts.")
	} else {
		g := newGrid(w, "SEVERITY", "ALERT", "SOURCE", "PARTICIPANT", "SINCE", "COUNT", "FAILED CALLS", "SUMMARY")
		for _, al := range resp.GetAlerts() {
			g.row(strings.ToLower(al.GetSeverity().String()), al.GetName(), al.GetSource(), dash(al.GetParticipant()),
				al.GetStartsAt().AsTime().Format(time.RFC3339), count(al.GetCount()), count(al.GetRetries()), al.GetSummary())
		}
		g.flush()
	}
	for _, al := range resp.GetAlerts() {
		fmt.Fprintf(w, "\n%s, %s: %s\n", printable(al.GetSource()), printable(al.GetName()), printable(al.GetAction()))
		if ids := al.GetTransactions(); len(ids) > 0 {
			more := ""
			if n := al.GetCount() - min(al.GetCount(), uint64(len(ids))); n > 0 {
				more = fmt.Sprintf(" and %d more", n)
			}
			fmt.Fprintf(w, "  transactions, oldest first: %s%s\n", printable(strings.Join(ids, ", ")), more)
		}
	}
	fmt.Fprint(w, silentLine(resp))
}

// silentLine returns a line that names the sources that did not respond, or "" if all did.
func silentLine(resp *pb.ListAlertsResponse) string {
	if len(resp.GetSilent()) == 0 {
		return ""
	}
	return "no answer from " + printable(strings.Join(resp.GetSilent(), ", ")) + ": their alerts are not listed\n"
}

package main

import (
	"cmp"
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newAuditCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "audit",
		Short: "Show the audit log",
		Long: `List the audit log, newest record first. The cluster records an action before it runs,
and its result afterwards. If the result is unknown, the action is still running or its
node has failed; it may have taken effect. The cluster keeps the last 10,000 records.`,
		Example: `  concordat audit
  concordat audit --limit 1000 -o jsonl`,
	}
	req := &pb.ListAuditRequest{}
	cmd.Flags().Uint32Var(&req.Limit, "limit", 100, "maximum number of records, up to 1000")
	cmd.Flags().Uint64Var(&req.Before, "before", 0, "only records with a lower number than this")
	return a.query(cmd, func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		resp, err := c.ListAudit(ctx, req)
		records := resp.GetRecords()
		t := table("NUMBER", "TIME", "CALLER", "METHOD", "RESULT", "REASON", "RECORDER", "REQUEST")
		for _, r := range records {
			result, _, _ := strings.Cut(r.GetResult(), ":") // JSON has the message too
			t.row(r.GetNumber(), timeText(r.GetTime()), r.GetCaller(), r.GetMethod(), cmp.Or(result, "unknown"), r.GetReason(), r.GetRecorder(), r.GetRequest())
		}
		out := &output{value: resp, lines: mapped(records, jsonValue), text: t}
		if resp.GetMore() {
			out.note = line("For older records, add --before %d.", records[len(records)-1].GetNumber())
		}
		return out, err
	})
}

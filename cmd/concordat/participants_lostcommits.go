package main

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/registry"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newParticipantsLostCommitsCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "lost-commits NAME",
		Short: "List the commits that a database has lost in a failover or restore",
		Long: `List committed transactions whose changes are missing from this database, because a
lagging standby was promoted or a backup was restored. COMMITTED IN shows the participants
that still have their changes. The list holds up to 100000 transactions.

The database rejects new branches until a server with all commits is back, or until you
run 'concordat participants accept NAME --accept-loss'. Then repair the data, and
run this command with --acknowledge, which prints the list one last time, empties it and
clears the alert.`,
		Example: `  concordat participants lost-commits payments
  concordat participants lost-commits payments -o json
  concordat participants lost-commits payments --acknowledge --reason 'refunded'`,
		Args: cobra.ExactArgs(1),
	})
	acknowledge := cmd.Flags().Bool("acknowledge", false, "clear the listed transactions once their data is repaired")

	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		lost, err := c.ListLostCommits(ctx, args[0])
		if err != nil {
			return nil, err
		}
		out := &output{value: lost, lines: mapped(lost.GetCommits(), jsonValue), text: lostCommitsText(lost.GetCommits())}
		out.note = lossAdvice(args[0], lost.GetDatabase())

		if *acknowledge {
			_, err = c.AcknowledgeLostCommits(ctx, &pb.AcknowledgeLostCommitsRequest{Name: args[0], Epoch: lost.GetDatabase().GetEpoch()})
			out.note = line("Acknowledged %d lost commits.", len(lost.GetCommits()))
		}
		return out, err
	})
}

func lostCommitsText(commits []*pb.LostCommit) *text {
	if len(commits) == 0 {
		return line("No lost commits are known.")
	}

	t := table("ID", "DECIDED", "NAME", "CALLER", "COMMITTED IN")
	for _, c := range commits {
		t.row(c.GetId(), when(c.GetDecidedAt() != nil, timeText(c.GetDecidedAt())), c.GetName(), c.GetCaller(), strings.Join(c.GetCommittedIn(), ", "))
	}
	return t
}

// lossAdvice says what the list of a database leaves out, and what to do next.
func lossAdvice(name string, d *pb.DatabaseInfo) *text {
	t := new(text)
	if d.GetCannotTell() {
		t.line("This list may be incomplete: %s. Compare the data with those of the other databases.", registry.CannotTellText(d))
	}

	switch hasLoss := d.GetCannotTell() || d.GetLostCommits() > 0; {
	case d.GetAdmitted() && hasLoss:
		t.line("Repair the data, then run: %s", shell.Command("concordat participants lost-commits", name, "--acknowledge"))
	case hasLoss:
		t.line("%s takes no new branches. Bring back a server that has all commits, or continue without them:\n"+
			"  %s", name, shell.Command("concordat participants accept", name, "--instance", shell.Quote(d.GetInstance()), "--accept-loss"))
	case !d.GetAdmitted():
		t.line("The cluster has not checked the current server of %s yet. If that lasts, run: concordat doctor", name)
	}
	return t
}

package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file has the commands for a database that has failed over (docs/operate/failover.md).

func newParticipantsLostCommitsCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "lost-commits NAME",
		Short: "List the commits that a database has lost in a failover or restore",
		Long: `List the transactions that have committed, but whose part in this database is gone,
because a standby was promoted that lacked it or a backup was restored. COMMITTED IN
names the participants that have their part. The list holds up to 100000 transactions.

The database takes no new branches until a server with all commits is back, or until you
run 'concordat participants accept-instance NAME'. Then repair the data, and empty the
list with --acknowledge. That prints the list a last time, and ends the alert.`,
		Example: `  concordat participants lost-commits payments
  concordat participants lost-commits payments -o json
  concordat participants lost-commits payments --acknowledge --reason 'refunded'`,
		Args: cobra.ExactArgs(1),
	})
	acknowledge := cmd.Flags().Bool("acknowledge", false, "take the listed transactions off the list, because their data are repaired")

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
		t.line("This list may be incomplete: %s. Compare the data with those of the other databases.", cannotTellText(d))
	}

	switch hasLoss := d.GetCannotTell() || d.GetLostCommits() > 0; {
	case d.GetAdmitted() && hasLoss:
		t.line("Repair the data, then run: concordat participants lost-commits %s --acknowledge", name)
	case hasLoss:
		t.line("%s takes no new branches. Bring back a server that has all commits, or continue without them:\n"+
			"  concordat participants accept-instance %[1]s --instance %s", name, d.GetInstance())
	case !d.GetAdmitted():
		t.line("The cluster has not checked the current server of %s yet. If that lasts, run: concordat doctor", name)
	}
	return t
}

func cannotTellText(d *pb.DatabaseInfo) string {
	if d.GetCannotTellSince() == nil {
		return "the cluster cannot tell whether the database has lost commits"
	}
	return "the cluster cannot tell whether the database has lost commits after " + timeText(d.GetCannotTellSince())
}

func newParticipantsAcceptInstanceCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "accept-instance NAME",
		Short: "Let a database continue after a loss, or choose between two of its servers",
		Long: `A database that has restarted or failed over continues by itself, if it has lost nothing.
You need this command after two alerts:

lost_commits: the server lacks commits, or the cluster cannot tell. The command lets the
database continue without them. They stay in 'concordat participants lost-commits NAME'.

ambiguous_primary: the agents reach several writable servers, or a logical copy. Choose
one with --instance, as the alert names it. The cluster checks that server like any other.
If it has lost commits, the command fails. See the list, and run it again to accept that.`,
		Example: `  concordat participants accept-instance payments --reason 'old primary is destroyed'`,
		Args:    cobra.ExactArgs(1),
	})
	instance := cmd.Flags().String("instance", "", "name of the server to accept, from the alert; the command then fails if no agent reaches it (default: the only one)")

	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		if err := a.checkNoDrainReopens(args[0]); err != nil {
			return nil, err
		}
		p, err := acceptInstance(ctx, c, args[0], *instance)
		if err != nil {
			return nil, err
		}

		d := p.GetDatabase()
		out := show(p, line("%s continues on instance %s.", args[0], d.GetInstance()))
		out.note = lossAdvice(args[0], d)
		if !d.GetAdmitted() {
			out.text = line("Instance %s is chosen, but it may lack commits. See: concordat participants lost-commits %s", d.GetInstance(), args[0])
			out.err = errReported // a script must not go on, and retire the only server that has those commits
		}
		return out, nil
	})
}

// acceptInstance accepts the losses that the cluster knows now, and none that it finds on another instance meanwhile.
func acceptInstance(ctx context.Context, c *client.Client, name, instance string) (*pb.ParticipantInfo, error) {
	known, err := c.ClusterClient.ListLostCommits(ctx, &pb.ListLostCommitsRequest{Participant: name})
	if err != nil {
		return nil, err
	}
	req := &pb.AcceptInstanceRequest{Name: name, Instance: instance, Epoch: known.GetDatabase().GetEpoch()}

	// The first calls to a new server may fail. The same request is safe to retry, because it names the epoch. A repeated
	// command is not: it would accept the losses that the cluster has found meanwhile.
	const maxTries = 5
	var p *pb.ParticipantInfo
	for try := range retry.Tries(ctx, 100*time.Millisecond, time.Second) {
		if p, err = c.AcceptInstance(ctx, req); try == maxTries || rpc.ReasonOf(err) != rpc.ReasonParticipantUnavailable {
			break
		}
	}
	return p, err
}

// notAdmitted reports whether a participant has a database, and no server of it takes part in transactions.
func notAdmitted(p *pb.ParticipantInfo) bool {
	return p.GetDatabase() != nil && !p.GetDatabase().GetAdmitted()
}

// examineLosses reports what the cluster has found on the servers of a participant's database.
func examineLosses(p *pb.ParticipantInfo) (list []finding) {
	about, d := "participant/"+p.GetName(), p.GetDatabase()
	listing := "concordat participants lost-commits " + p.GetName()
	blocked := when(notAdmitted(p), ", and takes no new branches")

	if n := d.GetLostCommits(); n > 0 {
		list = append(list, finding{about, levelBroken, "lost commits", fmt.Sprintf("its database has lost %d committed transactions%s", n, blocked), listing})
	}
	if d.GetCannotTell() {
		list = append(list, finding{about, levelBroken, "lost commits", cannotTellText(d) + "; it takes no new branches", listing})
	}
	return list
}

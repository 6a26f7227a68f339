package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/node/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newTxCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "tx",
		Short: "Submit, inspect and resolve transactions",
		Example: `  concordat tx submit --branch 'seats={"ops":[{"op":"put","key":"1A","value":"ann"}]}'
  concordat tx get booking-42`,
	}, newTxSubmitCommand(a), newTxGetCommand(a), newTxListCommand(a), newTxWatchCommand(a), newTxExplainCommand(a),
		newTxRetryCommand(a), newTxAbortCommand(a), newTxResolveCommand(a))
}

func newTxGetCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "get ID",
		Short: "Show the state of a transaction",
		Long: `Show the state of a transaction. If the id is unknown, a delayed submit may still begin
the transaction; 'concordat tx abort ID' prevents that.`,
		Example: `  concordat tx get booking-42
  concordat tx get booking-42 --stale -o json`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	stale := cmd.Flags().Bool("stale", false, "read from one node's replica, which may lag, instead of from the leader")
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		return out.transaction(c.Get(ctx, &pb.GetRequest{Id: args[0], Stale: *stale}))
	})
}

func newTxAbortCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "abort ID",
		Short: "Abort a transaction that is undecided or has not begun yet",
		Long: `Abort an undecided transaction. If the id is unknown, record it as aborted so that a
delayed submit cannot run. A committed transaction stays committed; the exit status is 1.

After a submit with an unknown outcome, pass the --since value that it printed.`,
		Example: `  concordat tx abort booking-42 --message 'customer left'
  concordat tx abort booking-42 --since 1201`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.auditedFlags(cmd), a.outputFlag(cmd)
	message := cmd.Flags().String("message", "", "text to record as the reason for the abort")
	since := cmd.Flags().Uint64("since", 0, "log index printed by an earlier submit of this id whose outcome was unknown; fail with EXPIRED if the id may have been forgotten since")
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		req := &pb.AbortRequest{Id: args[0], Message: *message}
		if cmd.Flags().Changed("since") {
			req.Since = proto.Uint64(*since)
		}
		t, err := c.Abort(ctx, req)
		if err := out.transaction(t, err); err != nil {
			return err
		}
		if t.GetOutcome() == pb.Outcome_COMMIT {
			return rpc.Errorf(rpc.ReasonConflictingState,
				"transaction %s is committed already and cannot be aborted; undo it with another transaction", t.GetId())
		}
		return nil
	})
}

func newTxResolveCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "resolve ID",
		Short: "Give up branches, acknowledge a heuristic outcome, or replace a lost decision",
		Long: `With --give-up, stop waiting for the named participants to acknowledge the decision.
Their data may then disagree with it.

With --acknowledge, confirm that you have checked the data of a finished transaction with
heuristic or given-up branches. The cluster retains its record until then.

With --commit or --abort, decide a transaction that was undecided when the cluster was
restored or recovered. Commit it if its client was told COMMIT or the data of any
participant show its effects.`,
		Example: `  concordat tx resolve booking-42 --give-up seats --reason 'disk lost'
  concordat tx resolve booking-42 --acknowledge`,
		Args: cobra.ExactArgs(1),
	}
	remote, out := a.auditedFlags(cmd), a.outputFlag(cmd)
	giveUp := cmd.Flags().StringSlice("give-up", nil, "stop waiting for these participants to acknowledge the decision")
	acknowledge := cmd.Flags().Bool("acknowledge", false, "confirm that the participants' data was checked, so that the transaction's record can expire")
	commit := cmd.Flags().Bool("commit", false, "commit a transaction whose decision was lost")
	abort := cmd.Flags().Bool("abort", false, "abort a transaction whose decision was lost")
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		decision := pb.Outcome_OUTCOME_UNSPECIFIED
		switch given := []bool{len(*giveUp) > 0, *acknowledge, *commit, *abort}; {
		case len(slices.DeleteFunc(given, func(set bool) bool { return !set })) != 1:
			return usageErrorf("specify either --give-up NAME, --acknowledge, --commit or --abort")
		case *commit:
			decision = pb.Outcome_COMMIT
		case *abort:
			decision = pb.Outcome_ABORT
		}
		return out.transaction(c.Resolve(ctx, &pb.ResolveRequest{
			Id: args[0], GiveUp: *giveUp, Acknowledge: *acknowledge, Decision: decision,
		}))
	})
}

func newTxRetryCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "retry ID | --participant NAME",
		Short: "Retry failed calls to participants immediately",
		Long: `Make the leader immediately retry the failed calls of one transaction, or all failed
calls to one participant. This is always safe: the leader would retry within 2 s anyway.`,
		Example: `  concordat tx retry booking-42
  concordat tx retry --participant seats -o json`,
		Args: cobra.MaximumNArgs(1),
	}
	remote, out := a.auditedFlags(cmd), a.outputFlag(cmd)
	req := &pb.RetryRequest{}
	cmd.Flags().StringVar(&req.Participant, "participant", "", "retry all branches at this participant")
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		if (len(args) == 1) == (req.GetParticipant() != "") {
			return usageErrorf("specify either ID or --participant NAME")
		}
		if len(args) == 1 {
			req.Id = args[0]
		}
		resp, err := c.Retry(ctx, req)
		if err != nil {
			return err
		}
		return out.print(message{resp}, line("Transactions retried: %d", resp.GetTransactions()))
	})
}

// transaction prints t, or returns err if it is not nil.
func (o *output) transaction(t *pb.TransactionResponse, err error) error {
	if err != nil {
		return err
	}
	return o.print(message{t}, func(w io.Writer) { transactionTable(w, t) })
}

func transactionTable(w io.Writer, t *pb.TransactionResponse) {
	head := newGrid(w)
	head.row("ID", t.GetId())
	head.row("STATE", explain.StateName(t.GetState()))
	head.row("OUTCOME", explain.OutcomeName(t.GetOutcome()))
	if t.GetHeuristic() != pb.Heuristic_HEURISTIC_NONE {
		head.row("HEURISTIC", explain.HeuristicName(t.GetHeuristic())+": not every branch ended as decided")
	}
	if t.GetReason() != nil {
		head.row("REASON", explain.ReasonText(t.GetReason()))
	}
	if t.GetOutcomeOnly() {
		head.row("DETAILS", "no longer kept")
	}
	if t.GetAttempt() != nil {
		head.row("ATTEMPT", rpc.AttemptFrom(t.GetAttempt()).String())
	}
	for _, moment := range []struct {
		name string
		at   *timestamppb.Timestamp
	}{{"BEGUN", t.GetBegunAt()}, {"DECIDED", t.GetDecidedAt()}, {"FINISHED", t.GetFinishedAt()}} {
		if moment.at != nil {
			head.row(moment.name, moment.at.AsTime().Local().Format("2006-01-02 15:04:05.000 MST"))
		}
	}
	if len(t.GetPending()) > 0 {
		head.row("PENDING", strings.Join(t.GetPending(), ", "))
	}
	if t.GetNeedsOperator() {
		head.row("NEEDS OPERATOR", "yes: see 'concordat tx explain "+t.GetId()+"'")
	}
	head.flush()
	if len(t.GetBranches()) > 0 {
		fmt.Fprintln(w)
		branchesTable(w, t)
	}
}

// branchesTable prints one row per branch, with retry details if t is unfinished.
func branchesTable(w io.Writer, t *pb.TransactionResponse) {
	var calls []string
	if !explain.Finished(t) {
		calls = []string{"TRIES", "NEXT TRY", "LAST ERROR"}
	}
	g := newGrid(w, append([]string{"PARTICIPANT", "VOTE", "SETTLED", "RESULT", "REASON"}, calls...)...)
	for _, b := range t.GetBranches() {
		cells := []string{
			b.GetParticipant(), dash(explain.EnumName(b.GetVote().String(), "VOTE_")), settledName(b.GetSettled()), explain.ResultText(b), dash(explain.ReasonText(b.GetReason())),
		}
		if calls != nil {
			cells = append(cells, triesText(b.GetTries()), nextText(b), dash(b.GetLastError()))
		}
		g.row(cells...)
	}
	g.flush()
}

// nextText formats the time until the next retry of a branch.
func nextText(b *pb.BranchStatus) string {
	if b.GetNextTry() == nil {
		return "-"
	}
	d := b.GetNextTry().AsDuration()
	if d <= 0 {
		return "now"
	}
	return "in " + explain.DurationText(d.Round(time.Millisecond))
}

package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newTxCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "tx",
		Short: "List, explain, submit and resolve transactions",
		Example: `  concordat tx submit --branch 'seats={"ops":[{"op":"put","key":"1A","value":"ann"}]}'
  concordat tx get booking-42`,
	}, newTxSubmitCommand(a), newTxGetCommand(a), newTxListCommand(a), newTxStatsCommand(a), newTxWatchCommand(a), newTxExplainCommand(a),
		newTxRetryCommand(a), newTxAbortCommand(a), newTxResolveCommand(a))
}

func newTxGetCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "get ID",
		Short: "Show the state of a transaction",
		Long: `Show the state of a transaction. If the id is unknown, a delayed submit may still begin
the transaction; 'concordat tx abort ID' prevents that. After a restore or recovery, an
unknown id may have committed: the error says so, and where the id is prepared.`,
		Example: `  concordat tx get booking-42
  concordat tx get booking-42 --stale -o json`,
		Args: cobra.ExactArgs(1),
	}
	stale := cmd.Flags().Bool("stale", false, "read from one node's replica, which may lag, instead of from the leader")
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		txn, err := c.Get(ctx, &pb.GetRequest{Id: args[0], Stale: *stale})
		return transactionOutput(txn), err
	})
}

const sinceUsage = "value printed by an earlier submit of this id whose outcome was unknown; fail with EXPIRED if the id may have been forgotten or lost since"

func newTxAbortCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "abort ID",
		Short: "Abort a transaction that is undecided or has not begun yet",
		Long: `Abort an undecided transaction. If the id is unknown, record it as aborted so that a
delayed submit cannot run. A committed transaction stays committed; the exit status is 1.

After a submit with an unknown outcome, pass the --since value that it printed. After a
restore or recovery, an unknown id may have committed. It is then aborted only if --since
shows that it was first submitted afterwards.`,
		Example: `  concordat tx abort booking-42 --message 'customer left'
  concordat tx abort booking-42 --since 1201`,
		Args: cobra.ExactArgs(1),
	})
	message := cmd.Flags().String("message", "", "text to record as the reason for the abort")
	since := cmd.Flags().Uint64("since", 0, sinceUsage)
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		req := &pb.AbortRequest{Id: args[0], Message: *message}
		if cmd.Flags().Changed("since") {
			req.Since = since
		}
		txn, err := c.Abort(ctx, req)
		out := transactionOutput(txn)
		if txn.GetOutcome() == pb.Outcome_COMMIT {
			out.err = rpc.Errorf(rpc.ReasonConflictingState,
				"transaction %s is committed already and cannot be aborted; undo it with another transaction", txn.GetId())
		}
		return out, err
	})
}

func newTxResolveCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "resolve ID…",
		Short: "Manually resolve an in-doubt or heuristic transaction",
		Long: `With --give-up, stop waiting for the named participants to acknowledge the decision.
Their data may then disagree with it. It is safe to repeat the command.

With --acknowledge, confirm that you have checked the data of a transaction whose branches
were committed or rolled back manually, lost or given up. This clears the needs_operator
and split alerts. The cluster keeps the evidence until then.

With --commit or --abort, replace a decision that the cluster has lost or forgotten, and
settle the transaction's prepared branches at all participants.
'concordat participants prepared --needs-operator' lists them. The decision is final, so
first run 'concordat tx explain ID', which shows where the transaction has committed.
If a participant does not answer, repeat the command when it is back.

--abort is refused if a prepared branch's run has committed in any database, and --commit if
another run has. While a database cannot be asked, --abort is refused, and so is --commit
unless the run is certain. These checks rely on markers, and a missing marker proves
nothing: check your data too.

--commit commits every prepared branch of one run, even one that a failed call has left
behind, so roll those back first. If several runs have branches, name one with --run; the
others are rolled back.

Multiple IDs are resolved in order, stopping at the first error.`,
		Example: `  concordat tx resolve booking-42 --give-up seats --reason 'disk lost'
  concordat tx resolve booking-42 --acknowledge
  concordat tx resolve booking-43 booking-44 --commit --reason 'seats has them'`,
		Args: cobra.MinimumNArgs(1),
	})
	giveUp := cmd.Flags().StringSlice("give-up", nil, "stop waiting for these participants to acknowledge the decision")
	acknowledge := cmd.Flags().Bool("acknowledge", false, "confirm that the participants' data was checked, so that the transaction's record can expire")
	commit := cmd.Flags().Bool("commit", false, "commit a transaction whose decision was lost")
	abort := cmd.Flags().Bool("abort", false, "abort a transaction whose decision was lost")
	run := cmd.Flags().String("run", "", "with --commit: the run of an interactive transaction that has committed")
	force := cmd.Flags().Bool("force", false, "with --commit or --abort: skip the checks of the markers, at the risk of a partial transaction; requires --reason")
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		req := &pb.ResolveRequest{GiveUp: *giveUp, Acknowledge: *acknowledge, Run: *run, Force: *force}
		switch given := []bool{len(*giveUp) > 0, *acknowledge, *commit, *abort}; {
		case len(slices.DeleteFunc(given, func(set bool) bool { return !set })) != 1:
			return nil, usageErrorf("specify either --give-up NAME, --acknowledge, --commit or --abort")
		case *run != "" && (!*commit || len(args) > 1):
			return nil, usageErrorf("--run requires --commit and exactly one ID")
		case *commit:
			req.Decision = pb.Outcome_COMMIT
		case *abort:
			req.Decision = pb.Outcome_ABORT
		}
		for _, id := range args {
			if err := fsm.CheckID("ID", id); err != nil {
				return nil, rpc.FromError(err)
			}
		}
		for _, req.Id = range args {
			if *commit {
				if err := a.warnOfFailedCalls(ctx, c, req.GetId()); err != nil {
					return nil, err
				}
			}
			txn, err := c.Resolve(ctx, req)
			out := transactionOutput(txn)
			if txn.GetAttempt() == nil && len(txn.GetPending()) > 0 {
				out.note = line("%s did not answer and may hold a branch of %s: repeat the command later.", strings.Join(txn.GetPending(), ", "), txn.GetId())
			}
			if err := a.print(out, err); err != nil {
				return nil, err
			}
		}
		return nil, nil
	})
}

// warnOfFailedCalls lists the waiting branches of a transaction before an operator commits it.
func (a *app) warnOfFailedCalls(ctx context.Context, c *client.Client, id string) error {
	evidence, err := c.Evidence(ctx, id)
	waiting := evidence.GetWaiting()
	if len(waiting) == 0 {
		return err
	}

	t := line("These branches of %s are waiting for the decision:", id)
	t.lines("  %s", mapped(waiting, explain.BranchText)...)
	if slices.ContainsFunc(waiting, func(b *pb.Evidence_Branch) bool { return b.GetRun() != "" }) {
		t.line("warning: %s If this command commits one, undo its writes.", explain.FailedCallWarning)
	}
	_, err = fmt.Fprint(a.stderr, t)
	return err
}

func newTxRetryCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "retry ID | --participant NAME",
		Short: "Retry failed calls to participants immediately",
		Long: `Make the leader immediately retry the failed calls of one transaction, or all failed
calls to one participant. This is always safe: the leader would retry within 2 s anyway.`,
		Example: `  concordat tx retry booking-42
  concordat tx retry --participant seats -o json`,
		Args: cobra.MaximumNArgs(1),
	})
	name := cmd.Flags().String("participant", "", "retry all branches at this participant")
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		if (len(args) == 1) == (*name != "") {
			return nil, usageErrorf("specify either ID or --participant NAME")
		}
		resp, err := c.Retry(ctx, &pb.RetryRequest{Id: optionalArg(args), Participant: *name})
		return show(resp, line("Transactions retried: %d", resp.GetTransactions())), err
	})
}

func transactionOutput(txn *pb.TransactionResponse) *output {
	t := new(text)
	field := func(name string, present bool, value any) {
		if present {
			t.row(name, value)
		}
	}
	moment := func(name string, at *timestamppb.Timestamp) {
		field(name, at != nil, at.AsTime().Local().Format("2006-01-02 15:04:05.000 MST"))
	}
	t.row("ID", txn.GetId())
	field("RUN", txn.GetRun() != "", txn.GetRun())
	t.row("STATE", explain.StateName(txn.GetState()))
	t.row("OUTCOME", explain.OutcomeName(txn.GetOutcome()))
	field("HEURISTIC", txn.GetHeuristic() != pb.Heuristic_HEURISTIC_NONE, txn.GetHeuristic().String()+": not every branch ended as decided")
	field("REASON", txn.GetReason() != nil, explain.ReasonText(txn.GetReason()))
	field("DETAILS", txn.GetOutcomeOnly(), "no longer kept")
	field("ATTEMPT", txn.GetAttempt() != nil, rpc.AttemptFrom(txn.GetAttempt()))
	moment("BEGUN", txn.GetBegunAt())
	moment("DECIDED", txn.GetDecidedAt())
	moment("FINISHED", txn.GetFinishedAt())
	field("PENDING", len(txn.GetPending()) > 0, strings.Join(txn.GetPending(), ", "))
	field("NEEDS OPERATOR", txn.GetNeedsOperator(), "yes: see '"+shell.Command("concordat tx explain", txn.GetId())+"'")

	names := []any{"PARTICIPANT", "VOTE", "SETTLED", "RESULT", "REASON", "TRIES", "NEXT TRY", "LAST ERROR"}
	if explain.Finished(txn) { // there are no retries
		names = names[:5]
	}
	if len(txn.GetBranches()) > 0 {
		t.line("").header(names...)
	}
	for _, b := range txn.GetBranches() {
		cells := []any{
			b.GetParticipant(), explain.VoteText(b), explain.EnumName(b.GetSettled().String(), "SETTLED_"),
			explain.ResultText(b), explain.ReasonText(b.GetReason()), explain.IfSet("%d", b.GetTries()), nextTryText(b.GetNextTry()), b.GetLastError(),
		}
		t.row(cells[:len(names)]...)
	}
	return show(txn, t)
}

func nextTryText(d *durationpb.Duration) string {
	switch {
	case d == nil:
		return ""
	case d.AsDuration() <= 0:
		return "now"
	}
	return "in " + explain.DurationText(d.AsDuration())
}

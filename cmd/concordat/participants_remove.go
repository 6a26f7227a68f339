package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/registry"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newParticipantsRemoveCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "remove NAME",
		Short: "Remove a participant once its transactions have finished",
		Long: `Stop sending new transactions to a participant, and remove it once its last branch is
settled. Until then its state is draining, and the command lists its unfinished
transactions. If --wait expires first, the exit status is 4 and the drain continues.
A removed participant cannot register itself again; 'concordat participants add' can.

--give-up aborts the participant's undecided transactions, and stops waiting for it to
acknowledge decisions. Its data may then disagree with that of other participants, and
an operator must acknowledge each affected transaction.
Confirm by typing the participant's name, or with --yes.

--endpoint removes only an address that is no longer used. The participant stays
registered, and its last endpoint cannot be removed.`,
		Example: `  concordat participants remove seats
  concordat participants remove seats --wait 1m
  concordat participants remove seats --give-up --reason 'disk lost' --yes
  concordat participants remove payments --endpoint 127.0.0.1:7312`,
		Args: cobra.ExactArgs(1),
	})
	a.clientFlags(cmd)
	giveUp := cmd.Flags().Bool("give-up", false, "stop waiting for the participant to acknowledge decisions; its data may become inconsistent")
	yes := cmd.Flags().Bool("yes", false, "skip the confirmation prompt of --give-up")
	wait := cmd.Flags().Duration("wait", 0, "how long to wait for the participant to drain (default: do not wait)")
	endpoints := cmd.Flags().StringSlice("endpoint", nil, "remove only this endpoint, host:port (may be repeated)")
	return a.printing(cmd, func(args []string) (*output, error) {
		switch {
		case *wait < 0:
			return nil, usageErrorf("--wait must not be negative, got %s", *wait)
		case len(*endpoints) > 0 && *giveUp:
			return nil, usageErrorf("--endpoint and --give-up cannot be used together")
		case *yes && !*giveUp:
			return nil, usageErrorf("--yes can be used only with --give-up")
		case *giveUp && !*yes:
			if err := a.confirmGiveUp(args[0]); err != nil {
				return nil, err
			}
		}
		return a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) {
			p, err := c.RemoveParticipant(ctx, &pb.RemoveParticipantRequest{Name: args[0], GiveUp: *giveUp, Endpoints: *endpoints})
			if p.GetState() == registry.StateDraining {
				p, err = a.awaitDrain(cmd.Context(), c, args[0], *wait)
			}
			out := show(p, participantsText(p))
			if p.GetState() == registry.StateDraining {
				out.note = line("%s gets no new transactions and will be removed when these are settled. Use 'concordat tx explain ID' for details,\n"+
					"'concordat tx retry --participant %[1]s' to retry now, or --give-up if it is permanently lost.", args[0])
				if *wait > 0 {
					out.err = rpc.Errorf(rpc.ReasonDeadline, "participant %s did not drain within %s", args[0], *wait)
				}
			}
			return out, err
		})
	})
}

// confirmGiveUp prompts the user to type the participant's name.
func (a *app) confirmGiveUp(name string) error {
	file, ok := a.stdin.(*os.File)
	if !ok || !term.IsTerminal(int(file.Fd())) {
		return usageErrorf("--yes is required to give up the branches of %s without a terminal; its data may become inconsistent", name)
	}
	fmt.Fprintf(a.stderr, "The cluster will stop waiting for %s to acknowledge decisions. Its data may become\n"+
		"inconsistent. Type the name of the participant to continue: ", name)
	typed, err := bufio.NewReader(file).ReadString('\n')
	if err != nil && err != io.EOF {
		return fmt.Errorf("read the answer: %w", err)
	}
	if typed = strings.TrimSpace(typed); typed != name {
		return fmt.Errorf("not confirmed: %q is not %q; nothing was changed", typed, name)
	}
	return nil
}

const (
	drainPollInterval = 300 * time.Millisecond
	drainShown        = 5 // unfinished transactions to list during a drain
)

// awaitDrain prints the participant's unfinished transactions on stderr until it is removed or wait expires. It
// returns the participant's last state.
func (a *app) awaitDrain(ctx context.Context, c *client.Client, name string, wait time.Duration) (*pb.ParticipantInfo, error) {
	for end, previous := time.Now().Add(wait), ""; ; {
		pollCtx, cancel := context.WithTimeout(ctx, a.deadline)
		p, status, err := drainStatus(pollCtx, c, name)
		cancel()
		if err != nil || p.GetState() != registry.StateDraining {
			return p, err
		}
		if status != previous {
			previous = status
			fmt.Fprint(a.stderr, status)
		}
		if !time.Now().Before(end) {
			return p, nil
		}
		if err := retry.Sleep(ctx, drainPollInterval); err != nil {
			return nil, err
		}
	}
}

// drainStatus returns a participant, and a text with the oldest transactions that block its drain.
func drainStatus(ctx context.Context, c *client.Client, name string) (*pb.ParticipantInfo, string, error) {
	p, err := registry.Find(ctx, c, name)
	if err != nil {
		return nil, "", err
	}
	resp, err := c.List(ctx, &pb.ListRequest{Participant: name, Unfinished: true, Order: pb.Order_OLDEST_FIRST, Limit: drainShown})
	if err != nil {
		return nil, "", err
	}
	left := resp.GetTransactions()
	t := line("%s is draining: %d unfinished%s", name, p.GetUnfinished(), when(!p.GetReachable(), ", and it does not answer"))
	for _, txn := range left {
		t.line("  %s %s", txn.GetId(), explain.StateName(txn.GetState()))
	}
	if more := int(p.GetUnfinished()) - len(left); more > 0 && len(left) > 0 {
		t.line("  and %d more", more)
	}
	return p, t.String(), nil
}

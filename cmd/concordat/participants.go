package main

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Participant states in the registry.
const (
	stateQuarantined = "quarantined"
	stateDraining    = "draining"
	stateRemoved     = "removed"
)

func newParticipantsCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "participants",
		Short: "List, add and remove the databases and services that take part in transactions",
		Example: `  concordat participants list
  concordat participants add seats --endpoint 127.0.0.1:7301`,
	}, newParticipantsListCommand(a), newParticipantsAddCommand(a), newParticipantsRemoveCommand(a), newParticipantsAcknowledgeCommand(a),
		newParticipantsPreparedCommand(a), newParticipantsLostCommitsCommand(a), newParticipantsAcceptInstanceCommand(a))
}

func newParticipantsListCommand(a *app) *cobra.Command {
	return a.query(&cobra.Command{
		Use:   "list",
		Short: "List the participants and whether the leader can reach them",
		Long: `List the registered participants. REACHABLE is the result of the leader's last check,
which may be a few seconds old. A failing endpoint is shown with its problem and how
long that has lasted. UNFINISHED counts the unfinished transactions with a branch at the
participant; UNDELIVERED counts the decided ones whose last call to it failed.`,
		Example: `  concordat participants list
  concordat participants list -o json`,
	}, func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		all, err := c.ListParticipants(ctx)
		return showList("participants", all, participantsText(all...)), err
	})
}

func participantsText(list ...*pb.ParticipantInfo) *text {
	t := table("NAME", "KIND", "STATE", "REACHABLE", "UNFINISHED", "UNDELIVERED", "ENDPOINTS", "INCARNATION")
	for _, p := range list {
		incarnation := p.GetIncarnation() + explain.IfSet(" (restarted with %s)", p.GetPendingIncarnation())
		reachable := when(p.GetState() != stateRemoved, yesNo(p.GetReachable())+when(notAdmitted(p), " (not admitted: see doctor)"))
		t.row(p.GetName(), p.GetKind(), p.GetState(), reachable, p.GetUnfinished(), p.GetUndelivered(), endpointsText(p), incarnation)
	}
	return t
}

// endpointsText lists the endpoints, each with the problem that the leader found there.
func endpointsText(p *pb.ParticipantInfo) string {
	list := slices.Clone(p.GetEndpoints())
	for _, e := range p.GetEndpointStates() {
		if i := slices.Index(list, e.GetAddress()); i >= 0 && e.GetProblem() != "" {
			list[i] += " (" + problemText(e) + ")"
		}
	}
	return cmp.Or(strings.Join(list, ", "), "(none since the restore)")
}

func problemText(e *pb.EndpointState) string {
	return e.GetProblem() + ", for " + explain.SecondsText(e.GetProblemSeconds())
}

func newParticipantsAddCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "add NAME --endpoint host:port",
		Short: "Register a participant, or change its endpoints",
		Long: `Register a participant, or change its endpoints. The cluster verifies the identity of
each endpoint, so all must be running and serve the same data. The endpoints replace
the registered ones, unless --join is set.

A participant that restarts with different data (restored or wiped) does not vote until
an operator accepts the data with --accept-incarnation. In that case, omit --endpoint to
keep the registered endpoints.`,
		Example: `  concordat participants add seats --endpoint 127.0.0.1:7301
  concordat participants add payments --endpoint 127.0.0.1:7312 --join
  concordat participants add seats --accept-incarnation`,
		Args: cobra.ExactArgs(1),
	})
	endpoints := cmd.Flags().StringSlice("endpoint", nil, "address of the participant: host:port, or NODE@host:port for the agent inside a node (may be repeated)")
	accept := cmd.Flags().Bool("accept-incarnation", false, "accept the participant's data although it was restored or wiped since it registered")
	join := cmd.Flags().Bool("join", false, "add --endpoint to the registered endpoints instead of replacing them")
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		if len(*endpoints) == 0 && !*accept {
			return nil, usageErrorf("--endpoint: specify the address of participant %s, host:port", args[0])
		}
		if len(*endpoints) == 0 {
			p, err := findParticipant(ctx, c, args[0])
			if err != nil {
				return nil, err
			}
			if *endpoints = p.GetEndpoints(); len(*endpoints) == 0 {
				return nil, usageErrorf("--endpoint: the restored cluster has no address of participant %s; specify it, host:port", args[0])
			}
		}
		p, err := c.AddParticipant(ctx, &pb.AddParticipantRequest{Name: args[0], Endpoints: *endpoints, AcceptIncarnation: *accept, Join: *join})
		return show(p, participantsText(p)), err
	})
}

// findParticipant returns the registry entry with the given name.
func findParticipant(ctx context.Context, c *client.Client, name string) (*pb.ParticipantInfo, error) {
	all, err := c.ListParticipants(ctx)
	if err != nil {
		return nil, err
	}
	for _, p := range all {
		if p.GetName() == name {
			return p, nil
		}
	}
	return nil, rpc.Errorf(rpc.ReasonParticipantUnknown, "participant %q is not registered; add it with --endpoint host:port", name)
}

func newParticipantsAcknowledgeCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "acknowledge NAME",
		Short: "End the alert history_lost or quarantined of a participant",
		Long: `If a participant knows of log entries that the nodes lack, it claims that the cluster
has lost history. Its first claim starts a new generation and raises the alert
history_lost. Once you know the cause, end that alert with this command.

A second claim before that quarantines the participant. If the nodes really were restored
from older data again, use --lift-quarantine. It starts a new generation, so you must
decide the transactions that are undecided at that moment. If they were not, the
participant is faulty or compromised: revoke and remove it instead.`,
		Example: `  concordat participants acknowledge seats --reason 'nodes restored from snapshots'
  concordat participants acknowledge seats --lift-quarantine --reason 'restored again'`,
		Args: cobra.ExactArgs(1),
	})
	lift := cmd.Flags().Bool("lift-quarantine", false, "believe the second claim: start a new generation and use the participant again")
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		p, err := c.AcknowledgeClaim(ctx, &pb.AcknowledgeClaimRequest{Name: args[0], LiftQuarantine: *lift})
		return show(p, line("Acknowledged. Participant %s is %s.", p.GetName(), p.GetState())), err
	})
}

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
			return nil, usageErrorf("--wait: must be at least 0, got %s", *wait)
		case len(*endpoints) > 0 && *giveUp:
			return nil, usageErrorf("--endpoint and --give-up cannot be used together")
		case *yes && !*giveUp:
			return nil, usageErrorf("--yes: only with --give-up")
		case *giveUp && !*yes:
			if err := a.confirmGiveUp(args[0]); err != nil {
				return nil, err
			}
		}
		return a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) {
			p, err := c.RemoveParticipant(ctx, &pb.RemoveParticipantRequest{Name: args[0], GiveUp: *giveUp, Endpoints: *endpoints})
			if p.GetState() == stateDraining {
				p, err = a.awaitDrain(cmd.Context(), c, args[0], *wait)
			}
			out := show(p, participantsText(p))
			if p.GetState() == stateDraining {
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
		return usageErrorf("--yes: required without a terminal to give up the branches of %s; its data may become inconsistent", name)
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
		if err != nil || p.GetState() != stateDraining {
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
	p, err := findParticipant(ctx, c, name)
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

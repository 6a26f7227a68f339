package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/registry"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newParticipantsCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "participants",
		Short: "List, add and remove the databases and services that take part in transactions",
		Example: `  concordat participants list
  concordat participants add seats --endpoint 127.0.0.1:7301`,
	}, newParticipantsListCommand(a), newParticipantsAddCommand(a), newParticipantsRemoveCommand(a), newParticipantsAcknowledgeCommand(a),
		newParticipantsPreparedCommand(a), newParticipantsLostCommitsCommand(a), newParticipantsAcceptCommand(a))
}

func newParticipantsListCommand(a *app) *cobra.Command {
	return a.diagnostic(&cobra.Command{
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
		reachable := when(p.GetState() != registry.StateRemoved, yesNo(p.GetReachable())+when(registry.NotAdmitted(p), " (not admitted: see doctor)"))
		t.row(p.GetName(), p.GetKind(), p.GetState(), reachable, p.GetUnfinished(), p.GetUndelivered(), registry.EndpointsText(p), incarnation)
	}
	return t
}

func newParticipantsAddCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "add NAME --endpoint host:port",
		Short: "Register a participant, or change its endpoints",
		Long: `Register a participant, or change its endpoints. The cluster verifies the identity of
each endpoint, so all must be running and serve the same data. The endpoints replace
the registered ones, unless --join is set.

A participant that restarts with different data (restored or wiped) does not vote until
an operator accepts the data with 'concordat participants accept'. If it has been removed,
this command accepts different data too, and warns that commits may be missing.`,
		Example: `  concordat participants add seats --endpoint 127.0.0.1:7301
  concordat participants add payments --endpoint 127.0.0.1:7312 --join`,
		Args: cobra.ExactArgs(1),
	})
	endpoints := cmd.Flags().StringSlice("endpoint", nil, "address of the participant: host:port, or NODE@host:port for the agent inside a node (may be repeated)")
	join := cmd.Flags().Bool("join", false, "add --endpoint to the registered endpoints instead of replacing them")
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		if len(*endpoints) == 0 {
			return nil, usageErrorf("--endpoint is required: specify the address of participant %s as host:port", args[0])
		}

		before, err := registry.Find(ctx, c, args[0])
		if isNew := rpc.ReasonOf(err) == rpc.ReasonParticipantUnknown; err != nil && !isNew {
			return nil, err
		}

		p, err := c.AddParticipant(ctx, &pb.AddParticipantRequest{Name: args[0], Endpoints: *endpoints, Join: *join})
		out := show(p, participantsText(p))
		if before.GetIncarnation() != "" && before.GetIncarnation() != p.GetIncarnation() {
			out.note = newDataWarning(args[0])
		}
		return out, err
	})
}

func newParticipantsAcknowledgeCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "acknowledge NAME",
		Short: "Clear a participant's history_lost or quarantined alert",
		Long: `If a participant knows of log entries that the nodes lack, it claims that the cluster has
lost history. Its first claim starts a new generation and raises the history_lost alert.
Once you know the cause, clear the alert with this command.

A second claim while the alert is active quarantines the participant. If the nodes really
were restored from older data again, use --lift-quarantine. It starts a new generation, so
you must decide the transactions that are undecided at that moment. If they were not, the
participant is faulty or compromised: revoke and remove it instead.`,
		Example: `  concordat participants acknowledge seats --reason 'nodes restored from snapshots'
  concordat participants acknowledge seats --lift-quarantine --reason 'restored again'`,
		Args: cobra.ExactArgs(1),
	})
	lift := cmd.Flags().Bool("lift-quarantine", false, "accept the second claim: start a new generation and use the participant again")
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		p, err := c.AcknowledgeClaim(ctx, &pb.AcknowledgeClaimRequest{Name: args[0], LiftQuarantine: *lift})
		return show(p, line("Acknowledged. Participant %s is %s.", p.GetName(), p.GetState())), err
	})
}

package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/registry"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// acceptFlags are the flags of 'participants accept'.
type acceptFlags struct {
	instance   string
	endpoints  []string
	acceptLoss bool
}

func newParticipantsAcceptCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "accept NAME",
		Short: "Put a participant back into service after a restore, a data loss or a split brain",
		Long: `Let a database, a store or an HTTP agent continue with the data that it has now. If that
data may lack commits, the command fails and says why. Repeat it with --accept-loss to
continue without them, and then repair the data.

A database that has restarted or failed over resumes automatically if it has lost no
commits. Use this command after one of these alerts:

lost_commits: the server lacks commits, or the cluster cannot tell. The known ones stay in
'concordat participants lost-commits NAME' after you accept the loss.

ambiguous_primary: the agents reach several writable servers, or a logical copy. Choose
one with --instance, using its name from the alert. The cluster checks that server like
any other. If it has lost commits, the command fails. The lost_commits alert then fires.

stale_endpoint: the participant has different data (a new incarnation), because it was
restored or wiped. That always counts as a loss, and the cluster cannot list the commits.`,
		Example: `  concordat participants accept payments
  concordat participants accept payments --accept-loss --reason 'old primary is destroyed'`,
		Args: cobra.ExactArgs(1),
	})
	var f acceptFlags
	cmd.Flags().StringVar(&f.instance, "instance", "", "name of the server to accept, from the alert; the command then fails if no agent reaches it (default: the only one)")
	cmd.Flags().StringSliceVar(&f.endpoints, "endpoint", nil, "new address of the participant, if it has also moved; replaces the registered ones (may be repeated)")
	cmd.Flags().BoolVar(&f.acceptLoss, "accept-loss", false, "continue without the commits that the data may lack")

	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		if f.instance != "" && len(f.endpoints) > 0 {
			return nil, usageErrorf("--instance cannot be combined with --endpoint: run the command with --endpoint first")
		}
		if err := a.checkNoDrainReopens(args[0]); err != nil {
			return nil, err
		}
		return f.accept(ctx, c, args[0])
	})
}

// accept finds out what has changed: the participant's data as a whole (its incarnation), or only the server of its
// database (its instance).
func (f acceptFlags) accept(ctx context.Context, c *client.Client, name string) (*output, error) {
	before, err := registry.Find(ctx, c, name)
	if err != nil {
		return nil, err
	}
	if before.GetState() == registry.StateRemoved {
		return nil, rpc.Errorf(rpc.ReasonConflictingState,
			"participant %s was removed; to use it again, run '%s'; "+
				"if its data was restored or replaced, that command cannot check it for lost commits", name, shell.Command("concordat participants add", name, "--endpoint HOST:PORT"))
	}

	// An operator who names an instance accepts that server only, and never a different set of data.
	if f.instance != "" {
		return f.acceptInstance(ctx, c, name)
	}
	if len(f.endpoints) == 0 && !registry.MayHaveNewIncarnation(before) {
		return f.acceptInstance(ctx, c, name)
	}

	p, err := f.register(ctx, c, before)
	databaseIsUnchanged := before.GetDatabase() != nil && registry.HasHealthyEndpoint(before) && rpc.ReasonOf(err) != rpc.ReasonWrongIncarnation
	switch {
	case err != nil && len(f.endpoints) == 0 && databaseIsUnchanged: // one agent with a wrong DSN must not block the repair
		return f.acceptInstance(ctx, c, name)
	case err != nil:
		return nil, err
	case p.GetIncarnation() != before.GetIncarnation():
		out := show(p, line("%s continues with its new data.", name))
		out.note = newDataWarning(name)
		return out, nil
	case p.GetDatabase() == nil:
		return show(p, line("%s has the incarnation that it registered with, so there is nothing to accept.", name)), nil
	}
	return f.acceptInstance(ctx, c, name)
}

// newDataWarning is for an operator who has given a participant a new incarnation.
func newDataWarning(name string) *text {
	return line("Commits may be missing: %s has different data than before, and the cluster cannot list the commits that this data lacks. "+
		"Compare it with the data of the other participants.", name)
}

// register registers the participant again, which makes the leader read the incarnation at each endpoint.
func (f acceptFlags) register(ctx context.Context, c *client.Client, before *pb.ParticipantInfo) (*pb.ParticipantInfo, error) {
	req := &pb.AddParticipantRequest{Name: before.GetName(), Endpoints: f.endpoints, AcceptIncarnation: f.acceptLoss}
	if len(f.endpoints) == 0 {
		req.Endpoints = before.GetEndpoints()
	}
	if len(req.GetEndpoints()) == 0 {
		return nil, usageErrorf("--endpoint is required, because the restored cluster has no address for participant %s; specify it as host:port", req.GetName())
	}

	p, err := c.AddParticipant(ctx, req)
	switch reason := rpc.ReasonOf(err); {
	case reason == rpc.ReasonWrongIncarnation:
		return nil, rpc.Errorf(reason, "participant %s has different data than it registered with, and the cluster cannot tell which commits that data lacks; "+
			"start it with its original data, or repeat this command with --accept-loss to continue without them", req.GetName())
	case reason == rpc.ReasonParticipantUnavailable && len(f.endpoints) == 0:
		return nil, fmt.Errorf("%w; if it has moved, give its addresses with --endpoint", err)
	}
	return p, err
}

// acceptInstance chooses the server of a database, or accepts the losses that the cluster has found there.
func (f acceptFlags) acceptInstance(ctx context.Context, c *client.Client, name string) (*output, error) {
	accept := registry.ChooseInstance
	if f.acceptLoss {
		accept = registry.AcceptLoss
	}
	p, err := accept(ctx, c, name, f.instance)
	if err != nil {
		return nil, err
	}

	d := p.GetDatabase()
	out := show(p, line("%s continues on instance %s.", name, d.GetInstance()))
	out.note = lossAdvice(name, d)
	if !d.GetAdmitted() {
		out.text = line("Instance %s is chosen, but it may lack commits. See: %s", d.GetInstance(), shell.Command("concordat participants lost-commits", name))
		out.err = errReported // a script must not go on, and retire the only server that has those commits
	}
	return out, nil
}

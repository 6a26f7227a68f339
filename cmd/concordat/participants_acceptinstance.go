package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/registry"
	"github.com/concordat-tx/concordat/rpc/client"
)

func newParticipantsAcceptInstanceCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "accept-instance NAME",
		Short: "Accept a database's data loss, or resolve a split brain",
		Long: `A database that has restarted or failed over resumes automatically if it has lost no
commits. Use this command after either of these alerts:

lost_commits: the server lacks commits, or the cluster cannot tell. With --accept-loss, the
database continues without them. They stay in 'concordat participants lost-commits NAME'.

ambiguous_primary: the agents reach several writable servers, or a logical copy. Choose
one with --instance, using its name from the alert. The cluster checks that server like
any other. If it has lost commits, the command fails. The lost_commits alert then fires.`,
		Example: `  concordat participants accept-instance payments --accept-loss --reason 'old primary is destroyed'`,
		Args:    cobra.ExactArgs(1),
	})
	instance := cmd.Flags().String("instance", "", "name of the server to accept, from the alert; the command then fails if no agent reaches it (default: the only one)")
	acceptLoss := cmd.Flags().Bool("accept-loss", false, "continue without the commits that 'concordat participants lost-commits' reports")

	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		if err := a.checkNoDrainReopens(args[0]); err != nil {
			return nil, err
		}
		accept := registry.ChooseInstance
		if *acceptLoss {
			accept = registry.AcceptLoss
		}
		p, err := accept(ctx, c, args[0], *instance)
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

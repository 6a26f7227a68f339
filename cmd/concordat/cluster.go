package main

import (
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/clusterstatus"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newClusterCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:     "cluster",
		Short:   "Create, inspect, reconfigure, back up and restore the cluster",
		Example: "  concordat cluster status\n  concordat cluster backup monday.backup",
	}, newClusterBootstrapCommand(a), newClusterStatusCommand(a), newClusterTransferCommand(a),
		newClusterReplaceCommand(a), newClusterRemoveCommand(a),
		newClusterBackupCommand(a), newClusterRestoreCommand(a), newClusterRecoverCommand(a))
}

func newClusterBootstrapCommand(a *app) *cobra.Command {
	return a.query(a.audited(&cobra.Command{
		Use:   "bootstrap",
		Short: "Initialize a new cluster",
		Long: `Form a new cluster. Run this once, after starting all nodes with empty data directories
and the same --peers. The command waits up to --deadline for all of them, and for a
leader.

Nothing changes if a node in --nodes or --peers is unreachable or already belongs to a
cluster. If the command is interrupted, rerun it. Never run it from a service manager: if
all nodes lost their data, it would replace your cluster with an empty one.`,
		Example: `  concordat cluster bootstrap
  concordat cluster bootstrap --config concordat-cluster/admin.yaml --deadline 5m`,
	}), func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		resp, err := c.Bootstrap(ctx)
		return show(resp, line("Created cluster %s with the members %s.", resp.GetClusterId(), strings.Join(resp.GetMembers(), ", "))), err
	})
}

func newClusterTransferCommand(a *app) *cobra.Command {
	return a.query(a.audited(&cobra.Command{
		Use:   "transfer [NODE]",
		Short: "Transfer leadership to another node",
		Long: `Transfer leadership to NODE, or by default to the most up-to-date node. That node catches
up first, then takes over the in-flight transactions. New transactions wait briefly.`,
		Example: `  concordat cluster transfer
  concordat cluster transfer n2`,
		Args: cobra.MaximumNArgs(1),
	}), func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		resp, err := c.TransferLeadership(ctx, optionalArg(args))
		if resp.GetLeader() == resp.GetFormer() {
			return show(resp, line("%s is already the leader.", resp.GetLeader())), err
		}
		return show(resp, line("%s is now the leader (was %s).", resp.GetLeader(), resp.GetFormer())), err
	})
}

func newClusterRemoveCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "remove NODE",
		Short: "Remove a node from the cluster",
		Long: `Remove a running or lost node. A leader first transfers its leadership. A running node
exits a few seconds later, and cannot rejoin with its old data. The removal also revokes
node/NODE, so none of its certificates can join again until 'concordat access reinstate'.

The removal is refused unless a majority of the remaining voters is reachable. If you
override this with --force, no transaction is decided until enough of them are back. If
the quorum is already lost, see 'concordat cluster recover'.`,
		Example: "  concordat cluster remove n3",
		Args:    cobra.ExactArgs(1),
	})
	a.clientFlags(cmd)
	force := cmd.Flags().Bool("force", false, "remove the node even if the cluster loses quorum; requires --reason")
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		if *force && strings.TrimSpace(a.reason) == "" {
			return usageErrorf("--force requires --reason, because the cluster may lose its quorum")
		}
		return a.print(a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) {
			s, err := clusterstatus.New(c.StatusAll(ctx))
			if err != nil {
				return nil, err
			}
			id := args[0]
			if !slices.ContainsFunc(s.Best.GetNodes(), func(n *pb.NodeInfo) bool { return n.GetId() == id }) {
				return nil, rpc.Errorf(rpc.ReasonNotFound, "%q is not a member: see 'concordat cluster status'", id)
			}
			resp, err := c.RemoveMember(ctx, &pb.RemoveMemberRequest{Node: id, Force: *force, JoinedBefore: s.Best.GetLastIndex() + 1})
			if resp.GetPending() {
				return show(resp, line("The cluster has no quorum now. The removal of %s completes when a majority of the other voters runs.", id)), err
			}
			t := line("%s is removed. Take its address out of every --nodes, also in admin.yaml.", id)
			if !a.insecure {
				t.line("Its certificates are revoked. To use the id again, run 'concordat access reinstate node/%s'.", id)
			}
			return show(resp, t), err
		}))
	}
	return cmd
}

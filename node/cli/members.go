package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/transport"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newClusterJoinCommand(a *app) *cobra.Command {
	return a.nodeCommand(&cobra.Command{
		Use:   "join ADDRESS --id ID --data-dir DIR --raft-listen host:port",
		Short: "Run a new node and add it to a cluster",
		Long: `Add this node to a cluster and run it, with the flags of 'concordat server'. ADDRESS is
the gRPC address of any member. The node is a learner until it has caught up, and then
votes. To restart it, use the same command or 'concordat server'.`,
		Example: `  concordat cluster join 127.0.0.1:7001 --id n4 --data-dir data/n4 \
      --listen 127.0.0.1:7004 --raft-listen 127.0.0.1:7104 --http-listen 127.0.0.1:7204`,
		Args: cobra.ExactArgs(1),
	})
}

func newClusterReplaceCommand(a *app) *cobra.Command {
	return a.nodeCommand(&cobra.Command{
		Use:   "replace NODE ADDRESS --id ID --data-dir DIR --raft-listen host:port",
		Short: "Run a new node in the place of a member",
		Long: `Like 'concordat cluster join', but also remove the member NODE. To restart the new node,
use 'concordat server'.

If --id is NODE, the old process must be stopped. Use this when its data is lost, damaged
or outdated. Existing data moves to a subdirectory previous-TIME of --data-dir.
With another --id, NODE is removed as soon as the new node votes, and then exits.`,
		Example: `  concordat cluster replace n3 127.0.0.1:7001 --id n3 --data-dir data/n3 \
      --listen 127.0.0.1:7003 --raft-listen 127.0.0.1:7103 --http-listen 127.0.0.1:7203`,
		Args: cobra.ExactArgs(2),
	})
}

// replaceAdvice returns lines with the command that replaces the node that cmd runs, or "" if err does not call
// for that. member is the gRPC address of another member, if one is known.
func replaceAdvice(cmd *cobra.Command, id, member string, err error) string {
	if !errors.Is(err, datadir.ErrReplace) {
		return ""
	}
	if refused, ok := errors.AsType[*transport.RefusedError](err); ok {
		member = refused.RPCAddress
	}
	intro := "To replace it, run:"
	if member == "" {
		intro, member = "To replace it, run this with the gRPC address of another member:", "ADDRESS"
	}
	words := []string{"concordat cluster replace", id, shellQuote(printable(member))}
	cmd.Flags().Visit(func(f *pflag.Flag) { // only those of the command line
		value := f.Value.String()
		if list, ok := f.Value.(pflag.SliceValue); ok {
			value = strings.Join(list.GetSlice(), ",")
		}
		words = append(words, "--"+f.Name+"="+shellQuote(value))
	})
	return fmt.Sprintf("If a majority of the nodes has lost its data, see 'concordat cluster recover --help' instead. %s\n  %s", intro, strings.Join(words, " "))
}

var shellSafe = regexp.MustCompile(`^[\w./:,=@-]+$`)

func shellQuote(word string) string {
	if shellSafe.MatchString(word) {
		return word
	}
	return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
}

func newClusterRemoveCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove NODE",
		Short: "Remove a node from the cluster",
		Long: `Remove a running or lost node. A leader first transfers its leadership. A running node
exits a few seconds later, and cannot return with its data.

The cluster refuses unless a majority of the remaining voters responds. With --force it
then stops deciding transactions until enough of them are back. If the quorum is already
lost, see 'concordat cluster recover'.`,
		Example: "  concordat cluster remove n3",
		Args:    cobra.ExactArgs(1),
	}
	remote := a.auditedFlags(cmd)
	force := cmd.Flags().Bool("force", false, "remove the node although the cluster loses its quorum; needs --reason")
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		if *force && strings.TrimSpace(remote.reason) == "" {
			return usageErrorf("--force: explain with --reason why the cluster may lose its quorum")
		}
		all := c.StatusAll(ctx)
		if err := checkAnyReachable(all); err != nil {
			return err
		}
		id, st := args[0], summaryOf(all).best
		if !slices.ContainsFunc(st.GetNodes(), func(n *pb.NodeInfo) bool { return n.GetId() == id }) {
			return rpc.Errorf(rpc.ReasonNotFound, "%q is not a member: see 'concordat cluster members'", id)
		}
		resp, err := c.RemoveMember(ctx, &pb.RemoveMemberRequest{Node: id, Force: *force, JoinedBefore: st.GetLastIndex() + 1})
		switch {
		case err != nil:
		case resp.GetPending():
			_, err = fmt.Fprintf(a.stdout, "The cluster has no quorum now. The removal of %s completes when a majority of the other voters runs.\n", id)
		default:
			_, err = fmt.Fprintf(a.stdout, "%s is removed. If you will never reuse its id, also run 'concordat access revoke node/%s'.\n", id, id)
		}
		return err
	})
}

func newClusterRecoverCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "recover --data-dir DIR",
		Short: "Make one stopped node a cluster again after the quorum is lost",
		Long: `Use this only if a majority of the nodes has lost its data for good. It can lose
acknowledged transactions. Stop all nodes, find the newest log with --dry-run (highest
generation, then term, then index), and run the command on that node only.

The node becomes the only member of a new generation. It refuses the former members, and
so does every participant that it has called. The old files move to a subdirectory
previous-TIME. Start the node as before, then start the others: an empty node joins, and
one with old data prints the command that replaces it.`,
		Example: `  concordat cluster recover --data-dir data/n1 --dry-run
  concordat cluster recover --data-dir data/n1`,
	}
	dir := cmd.Flags().String("data-dir", "", "data directory of the stopped node")
	dryRun := cmd.Flags().Bool("dry-run", false, "only show where the log ends and what may be lost")
	generation := cmd.Flags().Uint32("generation", 0, "number of the new generation, if the alert history_lost names one (default: the next)")
	reason := cmd.Flags().String("reason", "", reasonUsage)
	cmd.RunE = func(*cobra.Command, []string) error {
		if *dir == "" {
			return usageErrorf("--data-dir: specify the data directory of the stopped node")
		}
		stored, err := cluster.ReadState(*dir)
		if err != nil {
			return err
		}
		describeLoss(a.stdout, stored)
		if *dryRun {
			return nil
		}
		cluster.AuditOffline(stored.Machine, stored.NodeID, "Recover", *reason)
		if err := cluster.StartGeneration(*dir, stored.NodeID, stored.Machine, *generation); err != nil {
			return err
		}
		_, err = fmt.Fprintf(a.stdout, "\n%s is now the only member of generation %d. Start it as before, and the other nodes once it leads.\n"+
			"Then 'concordat alerts list' names the transactions and branches that you must decide.\n", stored.NodeID, stored.Machine.Generation())
		return err
	}
	return cmd
}

// describeLoss says what a recovery from s may lose.
func describeLoss(w io.Writer, s *cluster.StoredState) {
	var members, undecided []string
	for _, m := range s.Members {
		members = append(members, m.ID)
	}
	for _, t := range s.Machine.Unfinished() {
		if t.State == fsm.Preparing {
			undecided = append(undecided, t.ID)
		}
	}
	fmt.Fprintf(w, "Node %s of cluster %s, with the members %s.\nIts log ends in generation %d, term %d, at index %d",
		s.NodeID, s.Machine.ClusterID(), strings.Join(members, ", "), s.Machine.Generation(), s.LastTerm, s.LastIndex)
	if !s.LastTime.IsZero() {
		fmt.Fprintf(w, " (%s)", s.LastTime.UTC().Format(time.RFC3339))
	}
	fmt.Fprintf(w, `.

What may be lost:
- Everything that other nodes logged after that entry: transactions, registered participants, grants and revocations.
  Participants keep what they have committed. Their prepared branches of lost transactions keep their locks.
- The decisions of the %d transactions that are undecided in this log: %s
- The %d decisions of the last entry, which a majority may not have accepted: %s
`, len(undecided), dash(strings.Join(undecided, " ")), len(s.Uncertain), dash(strings.Join(s.Uncertain, " ")))
}

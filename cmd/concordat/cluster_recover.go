package main

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/owner"
)

func newClusterRecoverCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "recover --data-dir DIR",
		Short: "Recover from quorum loss, using one surviving node",
		Long: `Use this for disaster recovery only, when a majority of the nodes have permanently lost
their data. It can lose acknowledged transactions. Stop all nodes, find the newest log
with --dry-run (highest generation, then term, then index), and run the command on that
node only.

The node becomes the only member of a new generation. It rejects the former members, as
does every participant that it has contacted. The old files move to a subdirectory
previous-TIME. Start the node as before, then start the others: an empty node joins, and
one with old data needs 'concordat cluster replace'.

--config accepts the node's configuration file. When run as root, the command continues
as the owner of the directory. It fails if the node's certificate (--credentials) is
revoked in the log.`,
		Example: `  concordat cluster recover --data-dir data/n1 --dry-run
  concordat cluster recover --data-dir data/n1`,
	})
	dir := cmd.Flags().String("data-dir", "", "data directory of the stopped node")
	config.NodeSetting(cmd.Flags(), "data-dir")
	dryRun := cmd.Flags().Bool("dry-run", false, "only show where the log ends and what may be lost")
	generation := cmd.Flags().Uint32("generation", 0, "number of the new generation, if the history_lost alert names one (default: the next)")
	a.tlsFlags(cmd)
	cmd.RunE = func(*cobra.Command, []string) error {
		if *dir == "" {
			return usageErrorf("--data-dir is required: specify the data directory of the stopped node")
		}
		credentials := a.loadNodeCredentials()
		if err := owner.Become(*dir); err != nil {
			return err
		}

		stored, err := cluster.ReadState(*dir)
		if err != nil {
			return err
		}
		describeLoss(a.stdout, stored)
		if *dryRun {
			return nil
		}

		if err := a.checkNotRevoked(credentials, stored.Machine.Policy(), stored.NodeID); err != nil {
			return err
		}
		cluster.AuditOffline(stored.Machine, stored.NodeID, "Recover", a.reason)
		if err := cluster.StartGeneration(*dir, stored.NodeID, stored.Machine, *generation); err != nil {
			return err
		}
		_, err = fmt.Fprintf(a.stdout, "\n%s is now the only member of generation %d. Start it as before, and the other nodes once it leads.\n"+
			"Then 'concordat participants prepared --needs-operator' and 'concordat tx list --state preparing --all' list what you must decide.\n", stored.NodeID, stored.Machine.Generation())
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

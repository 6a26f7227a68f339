package cli

import (
	"bytes"
	"context"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/node/backup"
	"github.com/concordat-tx/concordat/rpc/client"
)

func newBackupCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "backup FILE",
		Short: "Save the cluster's state to a file",
		Long: `Save the cluster's state at one log index to a compressed file. Any node can serve the
backup while transactions run. The command verifies the backup before it creates or
replaces FILE. A backup does not contain the participants' data: see docs/backup.md.`,
		Example: `  concordat backup monday.backup
  concordat backup monday.backup --verify`,
		Args: cobra.ExactArgs(1),
	})
	a.clientFlags(cmd)
	verify := cmd.Flags().Bool("verify", false, "only verify the existing FILE; needs no cluster")
	return a.printing(cmd, func(args []string) (*output, error) {
		path := args[0]
		if *verify {
			_, sum, err := backup.ReadFile(path)
			return show(sum, backupText(sum).line("%s is intact.", path)), err
		}
		if info, err := os.Lstat(path); err == nil && !info.Mode().IsRegular() {
			return nil, usageErrorf("FILE: %s is not a regular file", path)
		}
		return a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) {
			file, err := c.Backup(ctx)
			if err != nil {
				return nil, err
			}
			_, sum, err := backup.Read(bytes.NewReader(file))
			if err == nil {
				err = datadir.ReplaceFile(path, file)
			}
			return show(sum, backupText(sum).line("Verified and saved %s (%d bytes).", path, len(file))), err
		})
	})
}

func newRestoreCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "restore FILE --id ID --data-dir DIR",
		Short: "Create the first node of a cluster from a backup",
		Long: `Verify a backup and write it to an empty data directory, as a new generation of its
cluster. Run this for one node only; the others start empty and join it. All decisions
since the backup are lost, so prefer 'concordat cluster recover' if any node has its data.

The restored cluster calls no participant until that participant registers with it.
Branches that the backup cannot decide stay prepared for an operator: see docs/backup.md.`,
		Example: "  concordat restore monday.backup --id n1 --data-dir data/n1",
		Args:    cobra.ExactArgs(1),
	})
	id := cmd.Flags().String("id", "", "id of the node")
	dir := cmd.Flags().String("data-dir", "", "the node's data directory; must be empty or not exist")
	return a.printing(cmd, func(args []string) (*output, error) {
		if *id == "" || *dir == "" {
			return nil, usageErrorf("specify the node with --id and --data-dir")
		}
		sum, err := backup.Restore(args[0], *dir, *id, a.reason)
		return show(sum, backupText(sum).line(`Restored to %s as generation %d. To replace the original cluster:
  1. Make sure that its nodes stay stopped.
  2. Start %s with 'concordat server', then the other nodes with empty data directories.
  3. Repeat the revocations and grants that you made after the backup.
  4. Restart every participant with these nodes in --nodes.
  5. Run 'concordat alerts list' and settle the transactions that it names.`, *dir, sum.Generation+1, *id)), err
	})
}

func backupText(s backup.Summary) *text {
	t := line("cluster     %s, generation %d", s.ClusterID, s.Generation)
	t.line("created     %s", s.CreatedAt.Format(time.RFC3339))
	t.line("index       %d", s.Index)
	t.line("state hash  %s", s.StateHash)
	return t.line("unfinished  %d transactions, %d of them undecided", s.Unfinished, s.Undecided)
}

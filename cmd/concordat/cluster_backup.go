package main

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cluster/backup"
	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/owner"
	"github.com/concordat-tx/concordat/rpc/client"
)

func newClusterBackupCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "backup FILE",
		Short: "Back up the cluster's state (not your databases)",
		Long: `Save the cluster's state at one log index to a compressed file. Any node can serve the
backup while transactions run. The command verifies the backup before it creates or
replaces FILE. If FILE is -, the backup goes to standard output and its summary to
standard error. A backup does not contain the participants' data: see
https://github.com/concordat-tx/concordat/blob/main/docs/operate/backup.md

For mutually consistent database backups, use 'concordat dump' or 'concordat restore-point'.

Requires the operator or backup role.`,
		Example: `  concordat cluster backup monday.backup
  concordat cluster backup monday.backup --verify
  concordat cluster backup - --credentials backup-nightly.pem`,
		Args: cobra.ExactArgs(1),
	})
	a.clientFlags(cmd)
	verify := cmd.Flags().Bool("verify", false, "only verify the existing FILE, or - for standard input; needs no cluster")
	return a.printing(cmd, func(args []string) (*output, error) {
		path := args[0]
		if *verify {
			_, sum, err := a.readBackup(path)
			return show(sum, backupText(sum).line("%s is intact.", path)), err
		}
		if err := checkDestination(path); err != nil {
			return nil, err
		}
		return a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) {
			file, err := c.Backup(ctx)
			if err != nil {
				return nil, err
			}
			_, sum, err := backup.Read(bytes.NewReader(file))
			if err != nil {
				return nil, err
			}

			where, err := a.save(path, file)
			return show(sum, backupText(sum).line("Verified and saved %s (%d bytes).", where, len(file))), err
		})
	})
}

// checkDestination checks the argument FILE of a command that will call save, before it asks anything of the cluster.
func checkDestination(path string) error {
	if path == "-" {
		return nil
	}
	if info, err := os.Lstat(path); err == nil && !info.Mode().IsRegular() {
		return usageErrorf("FILE: %s is not a regular file; use - for standard output", path)
	}
	if info, err := os.Stat(filepath.Dir(path)); err != nil || !info.IsDir() {
		return usageErrorf("FILE: %s is not an accessible directory; create it first", filepath.Dir(path))
	}
	return owner.CheckLinks(path)
}

// save replaces a file atomically, and returns a description of the destination for the command's summary. If path is
// "-", the content goes to standard output, and all later output to standard error.
func (a *app) save(path string, content []byte) (where string, err error) {
	if path != "-" {
		return path, datadir.ReplaceFile(path, content)
	}
	_, err = a.stdout.Write(content)
	a.stdout = a.stderr
	return "to standard output", err
}

// readBackup loads the backup in a file, or in standard input if path is "-".
func (a *app) readBackup(path string) (*fsm.Machine, backup.Summary, error) {
	if path == "-" {
		return backup.Read(a.stdin)
	}
	return backup.ReadFile(path)
}

func backupText(s backup.Summary) *text {
	t := line("cluster     %s, generation %d", s.ClusterID, s.Generation)
	t.line("created     %s", s.CreatedAt.Format(time.RFC3339))
	t.line("index       %d", s.Index)
	t.line("state hash  %s", s.StateHash)
	return t.line("unfinished  %d transactions, %d of them undecided", s.Unfinished, s.Undecided)
}

package main

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/agentspec"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/dump"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/client"
)

func newDumpCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "dump DIR --databases-file FILE",
		Short: "Take a consistent dump of several databases",
		Long: `Run pg_dump, mariadb-dump or mysqldump for each database in FILE, so that each transaction
appears in all dumps or in none. Commits are paused only until the snapshots are open. DIR
is created once the dump is complete, and contains one file per database and
manifest.json.

FILE has the same format as the nodes' --databases-file. Its DSNs must point to the
primaries, with users that can read all data. For MariaDB and MySQL, the address must
identify a single server: a load balancer could silently route the dump to a replica. The
dump programs must be in $PATH.

Requires the operator role or a --pause grant. To restore a dump, see
https://github.com/concordat-tx/concordat/blob/main/docs/operate/consistent-backups.md`,
		Example: "  concordat dump monday --databases-file readers.yaml --credentials backup-job.pem",
		Args:    cobra.ExactArgs(1),
	})
	a.clientFlags(cmd)
	file := cmd.Flags().String("databases-file", "", "YAML `file` that lists the databases to dump")
	limit := pauseLimitFlag(cmd)

	return a.printing(cmd, func(args []string) (*output, error) {
		if err := checkPauseLimit(*limit); err != nil {
			return nil, err
		}
		databases, err := readConnections(cmd.Context(), *file)
		if err != nil {
			return nil, err
		}

		return a.withClient(cmd, func(_ context.Context, c *client.Client) (*output, error) {
			// --deadline applies to each call, and not to the dump.
			manifest, err := dump.Write(access.WithReason(cmd.Context(), a.reason), args[0], dump.Options{
				Cluster: c.ClusterClient, Databases: databases, Limit: *limit, Deadline: a.deadline,
				Progress: func(format string, args ...any) { fmt.Fprint(a.stderr, line("%s", fmt.Sprintf(format, args...))) },
			})
			if err != nil {
				return nil, err
			}

			t := table("PARTICIPANT", "FILE", "BYTES")
			for _, f := range manifest.Files {
				t.row(f.Participant, f.Name, f.Bytes)
			}
			return show(manifest, t.line("Saved %s, as of %s.", args[0], manifest.CreatedAt.Format(time.RFC3339))), nil
		})
	})
}

// maxPause is the highest value of --limit.
const maxPause = 5 * time.Second

func pauseLimitFlag(cmd *cobra.Command) *time.Duration {
	return cmd.Flags().Duration("limit", time.Second, "fail rather than pause commits for longer; at most 5s, and more than 1s may cause lock timeouts")
}

func checkPauseLimit(limit time.Duration) error {
	if limit < time.Millisecond || limit > maxPause {
		return usageErrorf("--limit must be between 1ms and %s, got %s", maxPause, limit)
	}
	return nil
}

// readConnections returns how to connect to each database of a --databases-file, sorted by name.
func readConnections(ctx context.Context, file string) (list []dump.Database, _ error) {
	specs, err := agentspec.ReadFile(file, hclog.NewNullLogger())
	if err != nil {
		return nil, usageError(err)
	}
	if len(specs) == 0 {
		return nil, usageErrorf("--databases-file must name a file that lists at least one database; see 'concordat server --help'")
	}

	for _, name := range slices.Sorted(maps.Keys(specs)) {
		n := specs[name].(agentspec.Spec)
		db := dump.Database{Participant: name, Postgres: n.Postgres, MySQL: n.MySQL}
		if password := n.PasswordSource(); password != nil {
			if db.Password, err = password(ctx); err != nil {
				return nil, prefixed(name, err)
			}
		}
		list = append(list, db)
	}
	return list, nil
}

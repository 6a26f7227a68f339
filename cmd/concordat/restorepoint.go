package main

import (
	"context"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/dump"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/restorepoint"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newRestorePointCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "restore-point",
		Short: "Create and use restore points for point-in-time recovery",
		Example: `  concordat restore-point create points/0612.json
  concordat restore-point restore points/0612.json --config node-n1.yaml --data-dir data/n1`,
	}, newRestorePointCreateCommand(a), newRestorePointRestoreCommand(a))
}

func newRestorePointCreateCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "create FILE",
		Short: "Record consistent recovery targets for all databases",
		Long: `Pause commits briefly and record a log position for each database. After point-in-time
recovery to these positions, each transaction is present in all databases or in none. A
restore point contains no data: create one every minute or so, in addition to your base
backups and log archives.

FILE also stores the cluster's participants, grants and tokens, but no transactions, so it
is small. If FILE is -, the point goes to standard output and its summary to standard
error.

Requires the operator role, or the backup role with a --pause grant. See
https://github.com/concordat-tx/concordat/blob/main/docs/operate/consistent-backups.md`,
		Example: `  concordat restore-point create points/0612.json --credentials backup-points.pem
  concordat restore-point create points/0612.json --exclude mailer`,
		Args: cobra.ExactArgs(1),
	})
	req := &pb.CreatePointRequest{}
	limit := pauseLimitFlag(cmd)
	cmd.Flags().StringSliceVar(&req.Exclude, "exclude", nil, "participants to exclude from the restore point; required for all but SQL databases")

	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		if err := checkPauseLimit(*limit); err != nil {
			return nil, err
		}
		path := args[0]
		if err := checkDestination(path); err != nil {
			return nil, err
		}

		req.LimitMs = uint32(limit.Milliseconds())
		point, err := c.CreatePoint(ctx, req)
		if err != nil {
			return nil, err
		}
		file, err := protojson.MarshalOptions{UseProtoNames: true, Multiline: true}.Marshal(point)
		if err == nil {
			_, _, err = restorepoint.Parse(file)
		}
		if err != nil {
			return nil, err
		}

		where, err := a.save(path, file)
		point.Cluster = nil
		return show(point, targetsText(point).line("Saved %s (%d bytes). Commits were paused for %.0f ms.", where, len(file), point.GetHeldSeconds()*1000)), err
	})
}

func targetsText(point *pb.RestorePoint) *text {
	t := table("PARTICIPANT", "KIND", "RECOVERY TARGET")
	for _, target := range point.GetTargets() {
		t.row(target.GetParticipant(), target.GetKind(), target.GetPosition())
	}
	return t.lines("Not covered: %s", strings.Join(point.GetExcluded(), ", "))
}

// pointRestore is one run of 'restore-point restore'.
type pointRestore struct {
	*app
	id, dir, databasesFile string
}

func newRestorePointRestoreCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "restore FILE --databases-file FILE --id ID --data-dir DIR",
		Short: "Complete a point-in-time recovery of the databases and the cluster",
		Long: `First stop the applications, all nodes and all agents, and recover each database to its
target in FILE. This command then checks that every database has stopped exactly there.
If so, it rolls back their prepared branches, and creates the first node of the cluster in
an empty data directory. Start that node, and the others with empty data directories.

Run it for one node only. --config accepts the node's configuration file, including its
--databases-file. The agent's database user has sufficient privileges. FILE may be - for
standard input. If the command is interrupted, repeat it for the same node. See
https://github.com/concordat-tx/concordat/blob/main/docs/operate/consistent-backups.md`,
		Example: `  concordat restore-point restore points/0612.json --config node-n1.yaml --data-dir data/n1
  concordat restore-point restore points/0612.json --databases-file databases.yaml --id n1 --data-dir data/n1`,
		Args: cobra.ExactArgs(1),
	})
	r := &pointRestore{app: a}
	cmd.Flags().StringVar(&r.id, "id", "", "id of the node")
	cmd.Flags().StringVar(&r.dir, "data-dir", "", "the node's data directory; must not contain cluster data")
	cmd.Flags().StringVar(&r.databasesFile, "databases-file", "", "YAML `file` that lists the recovered databases, in the nodes' format")
	config.NodeSetting(cmd.Flags(), "id", "data-dir", "databases-file")
	a.tlsFlags(cmd)

	return a.printing(cmd, func(args []string) (*output, error) {
		if r.id == "" || r.dir == "" {
			return nil, usageErrorf("specify the node with --id and --data-dir")
		}
		point, state, err := r.readPoint(args[0])
		if err == nil {
			err = a.checkNotRevoked(a.loadNodeCredentials(), state.Policy(), r.id)
		}
		if err == nil {
			err = r.run(cmd.Context(), point, state)
		}
		if err != nil {
			return nil, err
		}

		point.Cluster = nil
		t := targetsText(point).line(`The databases and %s have returned to %s. Now:
  1. Start %s with 'concordat server', then the other nodes with empty data directories, and any separate agents.
  2. Repeat the revocations and grants that you made after the point. Revoke the nodes that will not return.
  3. Start the applications.`, r.dir, timeText(point.GetCreatedAt()), r.id)
		return show(point, t.lines("The point does not cover %s: attach each as after 'concordat cluster restore', and repair its data.", strings.Join(point.GetExcluded(), ", "))), nil
	})
}

// maxPointBytes limits a restore point, which contains the cluster's whole state in Base64.
const maxPointBytes = 8 << 30

func (r *pointRestore) readPoint(path string) (*pb.RestorePoint, *fsm.Machine, error) {
	file, err := readText(path, r.stdin, maxPointBytes)
	if err != nil {
		return nil, nil, err
	}
	point, state, err := restorepoint.Parse(file)
	return point, state, prefixed(path, err)
}

func (r *pointRestore) run(ctx context.Context, point *pb.RestorePoint, state *fsm.Machine) error {
	list, err := readConnections(ctx, r.databasesFile)
	if err != nil {
		return err
	}

	databases := map[string]dump.Database{}
	for _, db := range list {
		databases[db.Participant] = db
	}
	for _, target := range point.GetTargets() {
		if _, listed := databases[target.GetParticipant()]; !listed {
			return usageErrorf("--databases-file must list every database in the restore point, but %s is missing", target.GetParticipant())
		}
	}
	return restorepoint.Restore(ctx, point, state, databases, r.dir, r.id, r.reason)
}

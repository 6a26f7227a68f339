package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cluster/backup"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/owner"
	"github.com/concordat-tx/concordat/rpc/auth"
)

func newClusterRestoreCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "restore FILE --id ID --data-dir DIR",
		Short: "Restore the cluster from a backup, when the databases are intact",
		Long: `Verify a backup and write it to an empty data directory, as a new generation of its
cluster. Run this for one node only; the others start empty and join it. All decisions
since the backup are lost, so prefer 'concordat cluster recover' if any node has its data.
FILE may be - for standard input. --config accepts the node's configuration file. When run
as root, the command continues as the owner of the directory. It fails if the
node's id or certificate (--credentials) is revoked in the backup.

The restored cluster does not contact a participant until that participant registers with
it. Branches whose outcome is not in the backup stay prepared until an operator resolves
them: see
https://github.com/concordat-tx/concordat/blob/main/docs/operate/after-restore.md`,
		Example: `  concordat cluster restore monday.backup --id n1 --data-dir data/n1
  concordat cluster restore - --config node-n1.yaml --data-dir data/n1 < monday.backup`,
		Args: cobra.ExactArgs(1),
	})
	id := cmd.Flags().String("id", "", "id of the node")
	dir := cmd.Flags().String("data-dir", "", "the node's data directory; must not contain cluster data")
	config.NodeSetting(cmd.Flags(), "id", "data-dir")
	a.tlsFlags(cmd)
	return a.printing(cmd, func(args []string) (*output, error) {
		if *id == "" || *dir == "" {
			return nil, usageErrorf("specify the node with --id and --data-dir")
		}
		state, sum, err := a.readBackup(args[0])
		if err == nil {
			err = a.checkNotRevoked(a.loadNodeCredentials(), state.Policy(), *id)
		}
		if err == nil {
			err = owner.Become(*dir)
		}
		if err == nil {
			err = backup.Restore(state, *dir, *id, a.reason)
		}
		return show(sum, backupText(sum).line(`Restored to %s as generation %d. To replace the original cluster:
  1. Make sure that its nodes stay stopped.
  2. Start %s with 'concordat server', then the other nodes with empty data directories.
  3. Repeat the revocations and grants that you made after the backup. Revoke the nodes that will not return.
  4. Restart every separate participant with these nodes in --nodes. For each database in the
     nodes' --databases-file, run the 'concordat participants add' that 'concordat doctor' prints.
  5. Run 'concordat participants prepared --needs-operator' and 'concordat tx list --state preparing --all',
     and decide what they list with 'concordat tx resolve'.`, *dir, sum.Generation+1, *id)), err
	})
}

// nodeCredentials returns the credentials with which a node will run, or nil if it will issue new ones when it starts.
type nodeCredentials func(node auth.Identity) (*auth.Credentials, error)

// loadNodeCredentials reads --credentials at once, because a command may learn the node's id only after it has given up
// the privileges of root. The result reports any error.
func (a *app) loadNodeCredentials() nodeCredentials {
	path, err := auth.Locate(a.credentials)
	if dir := auth.Directory(path); err == nil && dir.HasCA() {
		issued, err := dir.List()
		return func(node auth.Identity) (*auth.Credentials, error) {
			for _, creds := range issued {
				if creds.Path() == dir.File(node) {
					return creds, nil
				}
			}
			return nil, err
		}
	}

	var creds *auth.Credentials
	if err == nil {
		creds, err = auth.Load(path)
	}
	return func(auth.Identity) (*auth.Credentials, error) { return creds, err }
}

// checkNotRevoked returns an error if policy revokes the certificate with which a node will run. That node would start
// and lead, but every other process would refuse it as soon as it had received the policy.
func (a *app) checkNotRevoked(credentialsOf nodeCredentials, policy *fsm.Policy, nodeID string) error {
	isSerial := func(revoked string) bool { return !strings.Contains(revoked, "/") } // an identity is ROLE/NAME
	if a.insecure || !slices.ContainsFunc(policy.Revoked, isSerial) {
		return nil
	}

	node := auth.Node.Named(nodeID)
	creds, err := credentialsOf(node)
	switch {
	case err != nil:
	case creds == nil:
		return nil
	case creds.Self().Identity != node:
		err = fmt.Errorf("%s belongs to %s", creds.Path(), creds.Self().Identity)
	case policy.IsRevoked(creds.Self().Serial()):
		return fmt.Errorf("the certificate in %s (serial number %s) is revoked in this cluster, so no node or participant would accept it: "+
			"replace the file with one from '%s'", creds.Path(), creds.Self().Serial(), auth.Node.Named(nodeID).IssueCommand())
	default:
		return nil
	}
	return usageErrorf("--credentials must name the file for %s, so that its certificate can be checked against this cluster's revocations: %w", node, err)
}

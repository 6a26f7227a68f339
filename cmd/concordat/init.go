package main

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/provision"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc/auth"
)

func newInitCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "init --nodes ID=host,…",
		Short: "Generate certificates and configuration for a multi-host cluster",
		Long: `Create a directory with a certificate authority (CA), credentials and a configuration file
for each node, and the same for the operator admin. The nodes use the ports 7001 (gRPC),
7101 (Raft) and 7201 (HTTP); edit their configuration files to change that.

A host of the form POD.SERVICE.NAMESPACE.svc is a pod in Kubernetes. Its certificate also
gets the Service's name, and both names in their shorter forms and with .cluster.local.

The signing-keys file contains the value of CONCORDAT_SIGNING_KEYS, a secret shared by all
applications that call each other inside transactions. The nodes do not need it.

Keep the directory private and back it up: anyone who has it can issue certificates for
the cluster. A single-host cluster does not need init.`,
		Example: "  concordat init --nodes n1=10.0.0.1,n2=10.0.0.2,n3=db3.example.com --dir production",
	}
	list := cmd.Flags().StringSlice("nodes", nil, "id and DNS name or IP address of every node, ID=host,…")
	dir := cmd.Flags().String("dir", "concordat-cluster", "directory to create")
	loadCA := caFlag(cmd)
	cmd.RunE = func(*cobra.Command, []string) error {
		nodes, err := provision.ParseNodes(*list)
		if err != nil {
			return usageErrorf("--nodes: %w", err)
		}
		path, err := filepath.Abs(*dir)
		if err != nil {
			return err
		}
		if entries, _ := os.ReadDir(path); len(entries) > 0 {
			return fmt.Errorf("--dir: %s is not empty; choose another directory, or add identities with 'concordat cert issue'", path)
		}
		ca, err := loadCA()
		if err != nil {
			return err
		}
		if err := provision.Cluster(auth.Directory(path), ca, nodes); err != nil {
			return err
		}
		fmt.Fprintf(a.stdout, "Created %s. Keep it private and back it up.\n\n", path)
		for _, n := range nodes {
			fmt.Fprintf(a.stdout, "Copy node-%[1]s.pem and node-%[1]s.yaml to %[2]s and run there:\n  concordat server --config node-%[1]s.yaml --data-dir DIR\n", n.Name, n.Hosts[0])
		}
		fmt.Fprintln(a.stdout, "\nTo run the agents of your databases in the nodes, add --databases-file FILE to each command; see 'concordat server --help'.")
		fmt.Fprintf(a.stdout, "\nThen create the cluster, once, on this machine:\n  export CONCORDAT_CONFIG=%s\n  concordat cluster bootstrap\n  concordat cluster status\n", shell.Quote(filepath.Join(path, "admin.yaml")))
		_, err = fmt.Fprintf(a.stdout, "\nGive this secret to the applications that call each other inside transactions:\n  export %s=\"$(cat %s)\"\n",
			config.SigningKeysVariable, shell.Quote(auth.Directory(path).SigningKeysFile()))
		return err
	}
	return cmd
}

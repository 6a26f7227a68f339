package main

import (
	"cmp"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/rpc/auth"
)

func newInitCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "init --nodes ID=host,…",
		Short: "Create the credentials and configuration of a cluster on several machines",
		Long: `Create a directory with a certificate authority (CA), credentials and a configuration file
for each node, and the same for the operator admin. The nodes use the ports 7001 (gRPC),
7101 (Raft) and 7201 (HTTP); edit their configuration files to change that.

A host of the form POD.SERVICE.NAMESPACE.svc is a pod in Kubernetes. Its certificate also
gets the Service's name, and both names in their shorter forms and with .cluster.local.

The file signing-keys has the value of CONCORDAT_SIGNING_KEYS, a secret for all
applications that call each other inside transactions. The nodes do not need it.

Keep the directory private and back it up: it can issue any identity of the cluster.
A cluster on one machine needs no init.`,
		Example: "  concordat init --nodes n1=10.0.0.1,n2=10.0.0.2,n3=db3.example.com --dir production",
	}
	list := cmd.Flags().StringSlice("nodes", nil, "id and DNS name or IP address of every node, ID=host,…")
	dir := cmd.Flags().String("dir", "concordat-cluster", "directory to create")
	loadCA := caFlag(cmd)
	cmd.RunE = func(*cobra.Command, []string) error {
		nodes, err := parseInitNodes(*list)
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
		if err := initCluster(auth.Directory(path), ca, nodes); err != nil {
			return err
		}
		fmt.Fprintf(a.stdout, "Created %s. Keep it private and back it up.\n\n", path)
		for _, n := range nodes {
			fmt.Fprintf(a.stdout, "Copy node-%[1]s.pem and node-%[1]s.yaml to %[2]s and run there:\n  concordat server --config node-%[1]s.yaml --data-dir DIR\n", n.Name, n.Hosts[0])
		}
		fmt.Fprintln(a.stdout, "\nTo run the agents of your databases in the nodes, add --databases-file FILE to each command; see 'concordat server --help'.")
		fmt.Fprintf(a.stdout, "\nThen create the cluster, once, on this machine:\n  export CONCORDAT_CONFIG=%q\n  concordat cluster bootstrap\n  concordat cluster status\n", filepath.Join(path, "admin.yaml"))
		_, err = fmt.Fprintf(a.stdout, "\nGive this secret to the applications that call each other inside transactions:\n  export %s=\"$(cat %s)\"\n",
			signingKeysVariable, shellQuote(auth.Directory(path).SigningKeysFile()))
		return err
	}
	return cmd
}

// caFlag adds --ca. The result loads that CA, or returns nil without the flag.
func caFlag(cmd *cobra.Command) func() (*auth.CA, error) {
	path := cmd.Flags().String("ca", "", "PEM `file` with a subordinate of your own CA, the CAs above it and its key (default: create a CA)")
	return func() (*auth.CA, error) {
		if *path == "" {
			return nil, nil
		}
		return auth.LoadCA(*path)
	}
}

// parseInitNodes parses entries of the form ID=host. The host is the first of a request's hosts.
func parseInitNodes(list []string) (nodes []auth.Request, err error) {
	if len(list) == 0 || len(list) > 9 {
		return nil, fmt.Errorf("1 to 9 nodes as ID=host, got %d", len(list))
	}
	for _, text := range list {
		id, host, found := strings.Cut(strings.TrimSpace(text), "=")
		if !found {
			return nil, fmt.Errorf("each must be ID=host, got %q", text)
		}
		r := auth.Request{Identity: auth.Node.Named(id), Hosts: slices.Concat(withKubernetesNames(host), auth.LoopbackHosts)}
		if err := r.Validate(); err != nil {
			return nil, err
		}
		if slices.ContainsFunc(nodes, func(n auth.Request) bool { return n.Name == id || n.Hosts[0] == host }) {
			return nil, fmt.Errorf("each id and host once, got %s again", text)
		}
		nodes = append(nodes, r)
	}
	return nodes, nil
}

// podName matches the DNS name of a StatefulSet's pod: POD.SERVICE.NAMESPACE.svc, and perhaps the cluster's domain.
var podName = regexp.MustCompile(`^([^.]+)\.([^.]+)\.([^.]+)\.svc(\..+)?$`)

// withKubernetesNames returns hosts, followed by the other names under which Kubernetes resolves the pods among them
// and their Service. A client that verifies host names may use any of these.
func withKubernetesNames(hosts ...string) []string {
	all := slices.Clone(hosts)
	for _, host := range hosts {
		parts := podName.FindStringSubmatch(host)
		if parts == nil {
			continue
		}
		pod, service, namespace, domain := parts[1], parts[2], "."+parts[3], cmp.Or(parts[4], ".cluster.local")
		for _, suffix := range []string{"", namespace, namespace + ".svc", namespace + ".svc" + domain} {
			all = append(all, pod+"."+service+suffix, service+suffix)
		}
	}
	return all
}

const nodeConfig = `id: %q
credentials: %q
listen: %q
raft-listen: %q
http-listen: %q
advertise: %q
http-advertise: %q
`

// writeNodeConfig writes the configuration file of a node at its first host, followed by extra, unless the file exists.
func writeNodeConfig(dir auth.Directory, n auth.Request, extra string) (path string, err error) {
	path = filepath.Join(string(dir), "node-"+n.Name+".yaml")
	if _, err := os.Stat(path); err == nil {
		return "", nil
	}
	// Listen on all interfaces: a machine may resolve its own name to loopback, or be behind NAT.
	host, at := n.Hosts[0], net.JoinHostPort
	bind := when(isLoopback(host), host)
	return path, os.WriteFile(path, fmt.Appendf(nil, nodeConfig+"%s", n.Name, filepath.Base(dir.File(n.Identity)),
		at(bind, "7001"), at(bind, "7101"), at(bind, "7201"), at(host, "7001"), at(host, "7201"), extra), 0o600)
}

func initCluster(dir auth.Directory, ca *auth.CA, nodes []auth.Request) error {
	if err := dir.CreateWith(ca); err != nil {
		return err
	}
	if _, err := dir.SigningKeys(); err != nil {
		return err
	}

	peers := mapped(nodes, func(n auth.Request) string { return n.Name + "=" + net.JoinHostPort(n.Hosts[0], "7101") })
	addresses := mapped(nodes, func(n auth.Request) string { return net.JoinHostPort(n.Hosts[0], "7001") })
	for _, n := range nodes {
		if _, err := dir.Issue(n); err != nil {
			return err
		}
		if _, err := writeNodeConfig(dir, n, fmt.Sprintf("peers: %q\n", strings.Join(peers, ","))); err != nil {
			return err
		}
	}
	return os.WriteFile(filepath.Join(string(dir), "admin.yaml"), fmt.Appendf(nil, "nodes: %q\ncredentials: .\n", strings.Join(addresses, ",")), 0o600)
}

func newCertCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "cert",
		Short: "Issue and renew certificates, and replace the CA",
		Long: `These commands work on the directory with the CA, which --credentials names. They write
one file per identity, ROLE-NAME.pem. Copy it to the machine that uses it. A running
process loads a changed file within 10 seconds; a server also does so on SIGHUP.`,
		Example: "  concordat cert issue participant seats",
	}, newCertIssueCommand(a), newCertListCommand(a), newCertRenewCommand(a), newCertRotateCommand(a))
}

// certificate describes a credentials file. The field comments appear in docs/reference/cli.md.
type certificate struct {
	Identity string   `json:"identity"` // ROLE/NAME.
	Serial   string   `json:"serial"`   // The serial number, in hexadecimal.
	Expires  string   `json:"expires"`  // When the certificate or its CA expires, in RFC 3339 format.
	Hosts    []string `json:"hosts"`    // The DNS names and IP addresses of a node or participant.
	File     string   `json:"file"`     // The path of the credentials file.
}

// bindDirectory makes cmd call run with the directory of --credentials and print the files that run returns.
func (a *app) bindDirectory(cmd *cobra.Command, run func(dir auth.Directory, args []string) ([]*auth.Credentials, error)) *cobra.Command {
	cmd.Flags().StringVar(&a.credentials, "credentials", "", "`path` of the directory with the CA (default: concordat in the user's configuration directory)")
	setting(cmd.Flags(), "credentials")
	return a.printing(cmd, func(args []string) (*output, error) {
		dir, err := auth.Locate(a.credentials)
		if err != nil {
			return nil, err
		}
		files, err := run(auth.Directory(dir), args)
		if err != nil {
			return nil, err
		}
		var list []certificate
		t := table("IDENTITY", "SERIAL", "EXPIRES", "HOSTS", "FILE")
		for _, file := range files {
			c := certificate{file.Self().String(), file.Self().Serial(), file.Expires().Format(time.RFC3339), append([]string{}, file.Self().Hosts()...), file.Path()}
			list = append(list, c)
			t.row(c.Identity, c.Serial, c.Expires, strings.Join(c.Hosts, ","), c.File)
		}
		return showList("certificates", list, t), nil
	})
}

func newCertIssueCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "issue ROLE NAME",
		Short: "Create the credentials file of an identity",
		Long: `Create a credentials file with a new key. ROLE is node, participant, client, viewer, backup or
operator. NAME is the --id of a node, the --name of a participant, or any name otherwise.
An earlier certificate of the identity stays valid until it expires or is revoked.

The new certificate keeps the hosts of the previous file; to drop them, delete that first.
A new node with --hosts also gets a configuration file, which advertises the first host.
A pod in Kubernetes gets further names, as with 'concordat init'.`,
		Example: `  concordat cert issue participant seats
  concordat cert issue operator ann --validity 720h
  concordat cert issue node n4 --hosts 10.0.0.4,db4.example.com`,
		Args: cobra.ExactArgs(2),
	}
	var r auth.Request
	cmd.Flags().StringSliceVar(&r.Hosts, "hosts", nil, "DNS names and IP addresses of a node or participant, for clients that verify host names, such as curl")
	cmd.Flags().DurationVar(&r.Validity, "validity", auth.DefaultValidity, "how long the certificate is valid")
	return a.bindDirectory(cmd, func(dir auth.Directory, args []string) ([]*auth.Credentials, error) {
		r.Identity, r.Hosts = auth.Role(args[0]).Named(args[1]), withKubernetesNames(r.Hosts...)
		if err := cmp.Or(usageError(r.Validate()), checkValidity(r.Validity)); err != nil {
			return nil, err
		}
		c, err := dir.Issue(r)
		if err != nil || r.Role != auth.Node || len(r.Hosts) == 0 {
			return []*auth.Credentials{c}, err
		}
		config, err := writeNodeConfig(dir, r, "")
		if err == nil && config != "" {
			fmt.Fprintf(a.stderr, "Copy %s and %s to %s and run there, with the id and Raft address of a member:\n  concordat server --config %s --data-dir DIR --peers %s=%s,ID=HOST:PORT\n",
				c.Path(), config, r.Hosts[0], filepath.Base(config), r.Name, net.JoinHostPort(r.Hosts[0], "7101"))
			fmt.Fprintln(a.stderr, "If the other nodes have a --databases-file, copy it and its password files too, and add that flag.")
		}
		return []*auth.Credentials{c}, err
	})
}

func checkValidity(validity time.Duration) error {
	if validity < time.Second || validity > auth.CAValidity {
		return usageErrorf("--validity: 1s to %s, got %s", auth.CAValidity, validity)
	}
	return nil
}

// noteMissing names the identities that a command on all files of dir does not cover.
func (a *app) noteMissing(dir auth.Directory) error {
	missing, err := dir.Missing()
	for _, id := range missing {
		fmt.Fprintf(a.stderr, "%s is not included: it has a certificate, but no file in this directory. If it is still in use, run 'concordat cert issue %s %s' and copy the file.\n", id, id.Role, id.Name)
	}
	return err
}

func newCertListCommand(a *app) *cobra.Command {
	return a.bindDirectory(&cobra.Command{
		Use:   "list",
		Short: "List the credentials in a directory, or describe one file",
		Example: `  concordat cert list
  concordat cert list --credentials node-n1.pem`,
	}, func(dir auth.Directory, _ []string) ([]*auth.Credentials, error) {
		if files, err := dir.List(); len(files) > 0 || dir.HasCA() {
			return files, cmp.Or(err, a.noteMissing(dir))
		}
		c, err := auth.Load(string(dir))
		return []*auth.Credentials{c}, err
	})
}

func newCertRenewCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "renew [ROLE/NAME…]",
		Short: "Replace the keys and certificates of some identities, or of all",
		Example: `  concordat cert renew
  concordat cert renew node/n1 participant/seats`,
		Args: cobra.ArbitraryArgs,
	}
	validity := cmd.Flags().Duration("validity", 0, "how long the certificates are valid (default: as long as the previous ones were)")
	return a.bindDirectory(cmd, func(dir auth.Directory, args []string) ([]*auth.Credentials, error) {
		if err := checkValidity(*validity); err != nil && cmd.Flags().Changed("validity") {
			return nil, err
		}
		var ids []auth.Identity
		for _, text := range args {
			id, err := auth.ParseIdentity(text)
			if err != nil {
				return nil, usageErrorf("%q is not ROLE/NAME: %w", text, err)
			}
			ids = append(ids, id)
		}
		files, err := dir.Renew(*validity, ids...)
		if err != nil || len(ids) > 0 {
			return files, err
		}
		return files, a.noteMissing(dir)
	})
}

func newCertRotateCommand(a *app) *cobra.Command {
	var ca *auth.CA
	steps := map[string]struct {
		run  func(auth.Directory) error
		next string
	}{
		"add":    {func(dir auth.Directory) error { return dir.AddCA(ca) }, "check with 'concordat doctor' that no process is behind, and run 'concordat cert rotate-ca switch'"},
		"switch": {auth.Directory.SwitchCA, "check with 'concordat doctor' that no process is behind, and run 'concordat cert rotate-ca remove'"},
		"remove": {auth.Directory.RemoveCA, "the old CA is no longer accepted"},
	}
	cmd := &cobra.Command{
		Use:   "rotate-ca add|switch|remove",
		Short: "Replace the CA without downtime, in three steps",
		Long: `Replace the CA in three steps. Each step rewrites all credentials files and ca.pem. Copy
them to every server and client, and wait 10 seconds. Before the next step, run
'concordat doctor': it names the processes that are behind.

  add     creates the new CA, or takes that of --ca; all files trust both CAs
  switch  issues all certificates again, by the new CA
  remove  stops trusting the old CA`,
		Example:   "  concordat cert rotate-ca add",
		ValidArgs: []string{"add", "switch", "remove"},
		Args:      cobra.ExactArgs(1),
	}
	loadCA := caFlag(cmd)
	return a.bindDirectory(cmd, func(dir auth.Directory, args []string) (_ []*auth.Credentials, err error) {
		step, ok := steps[args[0]]
		if !ok {
			return nil, usageErrorf("the step: add, switch or remove, got %q", args[0])
		}
		if args[0] != "add" && cmd.Flags().Changed("ca") {
			return nil, usageErrorf("--ca: only for the step add")
		}
		if ca, err = loadCA(); err != nil {
			return nil, err
		}
		if err := cmp.Or(step.run(dir), a.noteMissing(dir)); err != nil {
			return nil, err
		}
		fmt.Fprintf(a.stderr, "Copy these files and %s to where they are used, and wait %s. Then %s.\n", dir.CAFile(), auth.ReloadInterval, step.next)
		return dir.List()
	})
}

package main

import (
	"cmp"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/provision"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// caFlag adds --ca. The returned function loads that CA, or returns nil without the flag.
func caFlag(cmd *cobra.Command) func() (*auth.CA, error) {
	path := cmd.Flags().String("ca", "", "PEM `file` with your intermediate CA, its chain and its key (default: create a CA)")
	return func() (*auth.CA, error) {
		if *path == "" {
			return nil, nil
		}
		return auth.LoadCA(*path)
	}
}

func newCertCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "cert",
		Short: "Issue and renew mTLS certificates, and rotate the CA",
		Long: `These commands operate on the CA directory given by --credentials. They write one file per
identity, ROLE-NAME.pem. Copy it to the machine that uses it. A running process loads a
changed file within 10 seconds; a server also does so on SIGHUP.`,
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
	config.Setting(cmd.Flags(), "credentials")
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
		Short: "Issue a certificate for an identity",
		Long: `Create a credentials file with a new key. ROLE is node, participant, client, viewer, backup or
operator. NAME is the --id of a node, the --name of a participant, or any name otherwise.
An earlier certificate of the identity stays valid until it expires or is revoked.

The new certificate keeps the hosts of the previous file; to drop them, delete that file
first. A new node with --hosts also gets a configuration file, which advertises the first
host. A Kubernetes pod gets additional DNS names, as with 'concordat init'.`,
		Example: `  concordat cert issue participant seats
  concordat cert issue operator ann --validity 720h
  concordat cert issue node n4 --hosts 10.0.0.4,db4.example.com`,
		Args: cobra.ExactArgs(2),
	}
	var r auth.Request
	cmd.Flags().StringSliceVar(&r.Hosts, "hosts", nil, "DNS names and IP addresses of a node or participant; a node needs every host under which applications reach it")
	cmd.Flags().DurationVar(&r.Validity, "validity", auth.DefaultValidity, "how long the certificate is valid")
	return a.bindDirectory(cmd, func(dir auth.Directory, args []string) ([]*auth.Credentials, error) {
		r.Identity = auth.Role(args[0]).Named(args[1])
		r.Hosts = provision.WithKubernetesNames(r.Hosts...)
		if err := cmp.Or(usageError(r.Validate()), checkValidity(r.Validity)); err != nil {
			return nil, err
		}
		c, err := dir.Issue(r)
		if err != nil || r.Role != auth.Node || len(r.Hosts) == 0 {
			return []*auth.Credentials{c}, err
		}
		file, err := provision.WriteNodeConfig(dir, r, "")
		if err == nil && file != "" {
			fmt.Fprintf(a.stderr, "Copy %s and %s to %s and run there, with the id and Raft address of a member:\n  concordat server --config %s --data-dir DIR --peers %s\n",
				c.Path(), file, r.Hosts[0], filepath.Base(file), shell.Quote(r.Name+"="+net.JoinHostPort(r.Hosts[0], "7101")+",ID=HOST:PORT"))
			fmt.Fprintln(a.stderr, "If the other nodes have a --databases-file, copy it and its password files too, and add that flag.")
		}
		return []*auth.Credentials{c}, err
	})
}

func checkValidity(validity time.Duration) error {
	if validity < time.Second || validity > auth.CAValidity {
		return usageErrorf("--validity must be between 1s and %s, got %s", auth.CAValidity, validity)
	}
	return nil
}

// noteMissing names the identities that a command on all files of dir does not cover.
func (a *app) noteMissing(dir auth.Directory) error {
	missing, err := dir.Missing()
	for _, id := range missing {
		fmt.Fprintf(a.stderr, "%s is not included: it has a certificate, but no file in this directory. If it is still in use, run '%s' and copy the file.\n", id, id.IssueCommand())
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
		Short: "Renew the keys and certificates of some or all identities",
		Example: `  concordat cert renew
  concordat cert renew node/n1 participant/seats`,
		Args: cobra.ArbitraryArgs,
	}
	validity := cmd.Flags().Duration("validity", 0, "how long the certificates are valid (default: same as before)")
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
		Short: "Rotate the CA without downtime, in three steps",
		Long: `Rotate the CA in three steps. Each step rewrites all credentials files and ca.pem. Copy
them to every server and client, and wait 10 seconds. Before the next step, run
'concordat doctor' to find processes that still use the old files.

  add     creates the new CA, or uses --ca; all files trust both CAs
  switch  reissues all certificates from the new CA
  remove  stops trusting the old CA`,
		Example:   "  concordat cert rotate-ca add",
		ValidArgs: []string{"add", "switch", "remove"},
		Args:      cobra.ExactArgs(1),
	}
	loadCA := caFlag(cmd)
	return a.bindDirectory(cmd, func(dir auth.Directory, args []string) (_ []*auth.Credentials, err error) {
		step, ok := steps[args[0]]
		if !ok {
			return nil, usageErrorf("the step must be add, switch or remove, got %q", args[0])
		}
		if args[0] != "add" && cmd.Flags().Changed("ca") {
			return nil, usageErrorf("--ca can be used only with the add step")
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

package cli

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
)

const (
	// nodesVariable is the environment variable with the default of --nodes.
	nodesVariable = "CONCORDAT_NODES"
	// defaultNode is the default listen address of a node.
	defaultNode = "127.0.0.1:7001"
)

// clientFlags are the flags of every command that talks to a cluster.
type clientFlags struct {
	app      *app
	nodes    []string
	deadline time.Duration
	reason   string
}

func (a *app) clientFlags(cmd *cobra.Command) *clientFlags {
	f := &clientFlags{app: a}
	a.nodesFlag(cmd, &f.nodes)
	cmd.Flags().DurationVar(&f.deadline, "deadline", rpc.DefaultDeadline, "how long to wait for the cluster's response")
	setting(cmd.Flags(), "deadline")
	return f
}

const reasonUsage = "why you do this, for the audit log"

// auditedFlags is clientFlags for a command that the audit log records.
func (a *app) auditedFlags(cmd *cobra.Command) *clientFlags {
	f := a.clientFlags(cmd)
	cmd.Flags().StringVar(&f.reason, "reason", "", reasonUsage)
	return f
}

// nodesFlag adds the flags that say how to reach the cluster.
func (a *app) nodesFlag(cmd *cobra.Command, nodes *[]string) {
	a.tls.addTo(cmd)
	cmd.Flags().StringSliceVar(nodes, "nodes", nil,
		"addresses of some or all nodes, host:port,… (default: $"+nodesVariable+", or "+defaultNode+")")
	setting(cmd.Flags(), "nodes")
}

// nodesOr returns nodes or, if it is empty, defaultNode.
func (a *app) nodesOr(nodes []string) []string {
	if len(nodes) == 0 {
		return []string{defaultNode}
	}
	out := make([]string, 0, len(nodes))
	for _, n := range nodes {
		out = append(out, strings.TrimSpace(n))
	}
	return out
}

// dial returns a client for nodes. An invalid address is a usage error.
func (a *app) dial(nodes []string) (*client.Client, error) {
	creds, err := a.tls.client()
	if err != nil {
		return nil, err
	}
	c, err := client.New(a.nodesOr(nodes), rpc.WithCredentials(creds))
	if err != nil {
		return nil, usageErrorf("--nodes (or %s): %w", nodesVariable, err)
	}
	return c, nil
}

// withClient calls run with a new client and a context that expires after --deadline.
func (f *clientFlags) withClient(ctx context.Context, run func(ctx context.Context, c *client.Client) error) error {
	if f.deadline <= 0 {
		return usageErrorf("--deadline: must be more than 0, got %s", f.deadline)
	}
	c, err := f.app.dial(f.nodes)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	ctx, cancel := context.WithTimeout(ctx, f.deadline)
	defer cancel()
	return run(access.WithReason(ctx, f.reason), c)
}

// bind makes cmd call run through withClient, and returns cmd.
func (f *clientFlags) bind(cmd *cobra.Command, run func(ctx context.Context, c *client.Client, args []string) error) *cobra.Command {
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return f.withClient(cmd.Context(), func(ctx context.Context, c *client.Client) error { return run(ctx, c, args) })
	}
	return cmd
}

// tlsFlags are --credentials and --insecure.
type tlsFlags struct {
	path     string
	insecure bool
}

func (f *tlsFlags) addTo(cmd *cobra.Command) {
	cmd.Flags().StringVar(&f.path, "credentials", "", "`path` of a credentials file, or of a directory with a CA (default: concordat in the user's configuration directory)")
	cmd.Flags().BoolVar(&f.insecure, "insecure", false, "turn TLS and access control off; all processes of a cluster must agree on this")
	setting(cmd.Flags(), "credentials", "insecure")
}

// client returns the credentials of a client command, or nil with --insecure.
func (f *tlsFlags) client() (*auth.Credentials, error) {
	if f.insecure {
		return nil, nil
	}
	// A server that was started just before may still be creating them.
	for deadline := time.Now().Add(time.Second); ; time.Sleep(20 * time.Millisecond) {
		if creds, err := auth.Find(f.path); !errors.Is(err, fs.ErrNotExist) || time.Now().After(deadline) {
			return creds, err
		}
	}
}

// server returns the credentials of a node or participant, or nil with --insecure. SIGHUP reloads them until ctx is
// done. See auth.FindServer for the other arguments.
func (f *tlsFlags) server(ctx context.Context, log hclog.Logger, id auth.Identity, own, nodes []string) (*auth.Credentials, error) {
	if f.insecure {
		signal.Ignore(syscall.SIGHUP)
		return nil, nil
	}
	creds, err := auth.FindServer(f.path, id, own, nodes)
	if err != nil {
		return nil, err
	}
	fields := []any{"file", creds.Path(), "identity", id.String(), "domain", creds.Self().Domain(), "expires", creds.Expires()}
	if dir := auth.Directory(filepath.Dir(creds.Path())); dir.HasCA() && id.Role == auth.Node {
		fields = append(fields, "curl", "curl -K "+dir.CurlFile())
	}
	log.Info("credentials", fields...)
	hangup := make(chan os.Signal, 1)
	signal.Notify(hangup, syscall.SIGHUP)
	go func() {
		for {
			select {
			case <-hangup:
				creds.Reload()
			case <-ctx.Done():
				return
			}
		}
	}()
	return creds, nil
}

type logFlags struct{ level, format string }

func newLogFlags(cmd *cobra.Command) *logFlags {
	f := &logFlags{}
	cmd.Flags().StringVar(&f.level, "log-level", "info", "minimum level to log: trace, debug, info, warn or error")
	cmd.Flags().StringVar(&f.format, "log-format", "text", "log format: text, or json for one object per line")
	return f
}

// logger validates the flags and returns a logger that writes to w.
func (f *logFlags) logger(w io.Writer) (hclog.Logger, error) {
	level := hclog.LevelFromString(f.level)
	if level == hclog.NoLevel || level == hclog.Off {
		return nil, usageErrorf("--log-level: trace, debug, info, warn or error, got %q", f.level)
	}
	if f.format != "text" && f.format != "json" {
		return nil, usageErrorf("--log-format: text or json, got %q", f.format)
	}
	return hclog.New(&hclog.LoggerOptions{Name: "concordat", Level: level, Output: w, JSONFormat: f.format == "json"}), nil
}

// hide omits flags from the help.
func hide(flags *pflag.FlagSet, names ...string) {
	for _, name := range names {
		flags.Lookup(name).Hidden = true
	}
}

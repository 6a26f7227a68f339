package main

import (
	"context"
	"errors"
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

	"github.com/concordat-tx/concordat/cmd/concordat/local"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
)

const (
	// nodesVariable is the environment variable with the default of --nodes.
	nodesVariable = "CONCORDAT_NODES"
	// httpNodesVariable tells the libraries the URLs of the nodes. This program does not read it.
	httpNodesVariable = "CONCORDAT_HTTP_NODES"
	// defaultNode is the default listen address of a node.
	defaultNode = "127.0.0.1:7001"
)

// query makes cmd print the output of run, which it calls through withClient. It returns cmd.
func (a *app) query(cmd *cobra.Command, run func(ctx context.Context, c *client.Client, args []string) (*output, error)) *cobra.Command {
	a.clientFlags(cmd)
	return a.printing(cmd, func(args []string) (*output, error) {
		return a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) { return run(ctx, c, args) })
	})
}

// audited adds --reason to a command that the audit log records, and returns it.
func (a *app) audited(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().StringVar(&a.reason, "reason", "", "why you do this, for the audit log")
	return cmd
}

// clientFlags adds the flags that withClient uses.
func (a *app) clientFlags(cmd *cobra.Command) {
	a.nodesFlags(cmd)
	cmd.Flags().DurationVar(&a.deadline, "deadline", rpc.DefaultDeadline, "how long to wait for the cluster's response")
	setting(cmd.Flags(), "deadline")
}

// withClient calls run with a new client and a context that expires after --deadline.
func (a *app) withClient(cmd *cobra.Command, run func(ctx context.Context, c *client.Client) (*output, error)) (*output, error) {
	if a.deadline <= 0 {
		return nil, usageErrorf("--deadline: must be more than 0, got %s", a.deadline)
	}
	creds, err := a.clientCredentials()
	if err != nil {
		return nil, err
	}
	c, err := client.New(a.addresses(), rpc.WithCredentials(creds))
	if err != nil {
		return nil, usageErrorf("--nodes (or %s): %w", nodesVariable, err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(cmd.Context(), a.deadline)
	defer cancel()
	return run(access.WithReason(ctx, a.reason), c)
}

// nodesFlags adds the flags that say how to reach the cluster.
func (a *app) nodesFlags(cmd *cobra.Command) {
	a.tlsFlags(cmd)
	cmd.Flags().StringSliceVar(&a.nodes, "nodes", nil,
		"addresses of some or all nodes, host:port,… (default: $"+nodesVariable+", or "+defaultNode+")")
	setting(cmd.Flags(), "nodes")
}

// addresses returns --nodes or, if it is empty, defaultNode.
func (a *app) addresses() []string {
	if len(a.nodes) == 0 {
		return []string{defaultNode}
	}
	return mapped(a.nodes, strings.TrimSpace)
}

// checkNodes validates the addresses of --nodes.
func (a *app) checkNodes() (err error) {
	for _, address := range a.addresses() {
		err = errors.Join(err, rpc.CheckAddress("--nodes", address))
	}
	return err
}

func (a *app) tlsFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&a.credentials, "credentials", "", "`path` of a credentials file, of a directory with tls.crt, tls.key and ca.crt, or of one with a CA (default: concordat in the user's configuration directory)")
	cmd.Flags().BoolVar(&a.insecure, "insecure", false, "turn TLS and access control off; all processes of a cluster must agree on this")
	setting(cmd.Flags(), "credentials", "insecure")
}

// clientCredentials returns the credentials of a client command, or nil with --insecure.
func (a *app) clientCredentials() (*auth.Credentials, error) {
	if a.insecure {
		return nil, nil
	}
	// A server that was started just before may still be creating them.
	for deadline := time.Now().Add(time.Second); ; time.Sleep(20 * time.Millisecond) {
		if creds, err := auth.Find(a.credentials); !errors.Is(err, fs.ErrNotExist) || time.Now().After(deadline) {
			return creds, err
		}
	}
}

// serverCredentials returns the credentials of a node or participant, or nil with --insecure. SIGHUP reloads them
// until ctx is done. See auth.FindServer for the other arguments.
func (a *app) serverCredentials(ctx context.Context, log hclog.Logger, id auth.Identity, own, nodes []string) (*auth.Credentials, error) {
	if a.insecure {
		signal.Ignore(syscall.SIGHUP)
		return nil, nil
	}
	creds, err := auth.FindServer(a.credentials, id, own, nodes)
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

// becomeDaemon prepares this process to run a node or a participant.
func becomeDaemon() {
	tuneGC()
	local.ExitWithParent() // if the demo or 'participants conform' has started it
}

// daemonFlags adds the flags for logs and alerts, which nodes and participants share.
func (a *app) daemonFlags(cmd *cobra.Command, webhook *string, repeat *time.Duration) {
	flags := cmd.Flags()
	flags.StringVar(&a.logLevel, "log-level", "info", "minimum level to log: trace, debug, info, warn or error")
	flags.StringVar(&a.logFormat, "log-format", "text", "log format: text, or json for one object per line")
	flags.StringVar(webhook, "alert-webhook", "", "URL to post alerts to in Alertmanager's format, such as http://host:9093/api/v2/alerts")
	flags.DurationVar(repeat, "alert-repeat", *repeat, "how often to resend an active alert to --alert-webhook; it expires after four missed intervals")
	secret(flags, "alert-webhook", withPassword)
}

// logger returns a logger that writes to stderr in the format of --log-format.
func (a *app) logger(levelName string) (hclog.Logger, error) {
	level := hclog.LevelFromString(levelName)
	if level == hclog.NoLevel || level == hclog.Off {
		return nil, usageErrorf("--log-level: trace, debug, info, warn or error, got %q", levelName)
	}
	if a.logFormat != "text" && a.logFormat != "json" {
		return nil, usageErrorf("--log-format: text or json, got %q", a.logFormat)
	}
	return hclog.New(&hclog.LoggerOptions{Name: "concordat", Level: level, Output: a.stderr, JSONFormat: a.logFormat == "json"}), nil
}

// hide omits flags from the help.
func hide(flags *pflag.FlagSet, names ...string) {
	for _, name := range names {
		flags.Lookup(name).Hidden = true
	}
}

// flagValue returns the value of f as it is written on a command line.
func flagValue(f *pflag.Flag) string {
	if list, ok := f.Value.(pflag.SliceValue); ok {
		return strings.Join(list.GetSlice(), ",")
	}
	return f.Value.String()
}

// optionalArg returns the only argument, or "" if there is none.
func optionalArg(args []string) string { return strings.Join(args, "") }

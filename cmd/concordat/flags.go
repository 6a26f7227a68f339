package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/daemon"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/internal/textfile"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
)

const (
	// defaultNode is the default listen address of a node.
	defaultNode = "127.0.0.1:7001"

	// hintAfter is how long a command waits in silence before it checks that it has the address of a node.
	hintAfter = 2 * time.Second

	// leaderPatience is how long a diagnostic command waits for a leader. An ordinary election takes less.
	leaderPatience = 3 * time.Second
)

// query makes cmd print the output of run, which it calls through withClient. It returns cmd.
func (a *app) query(cmd *cobra.Command, run func(ctx context.Context, c *client.Client, args []string) (*output, error)) *cobra.Command {
	a.clientFlags(cmd)
	return a.printing(cmd, func(args []string) (*output, error) {
		return a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) { return run(ctx, c, args) })
	})
}

// diagnostic is like query, for a command that operators run during an incident. Unless they have chosen another
// --deadline, it gives up soon if the cluster has no leader.
func (a *app) diagnostic(cmd *cobra.Command, run func(ctx context.Context, c *client.Client, args []string) (*output, error)) *cobra.Command {
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		if a.deadline != rpc.DefaultDeadline {
			return run(ctx, c, args)
		}

		ctx, cancel := context.WithCancelCause(ctx)
		var watch sync.WaitGroup
		defer watch.Wait()
		defer cancel(nil)
		watch.Go(func() { cancel(watchLeader(ctx, c)) })

		out, err := run(ctx, c, args)
		if err != nil && context.Cause(ctx) == errNoLeader {
			return nil, errNoLeader
		}
		return out, err
	})
}

var errNoLeader error = rpc.Errorf(rpc.ReasonNoLeader, "the cluster has no leader, which this command needs. "+
	"'concordat cluster status' and 'concordat doctor' work without one. To wait for a leader, add --deadline 1m")

// watchLeader returns errNoLeader once some nodes answer, but none of them knows a leader. It returns nil when ctx ends.
func watchLeader(ctx context.Context, c *client.Client) error {
	for retry.Sleep(ctx, leaderPatience) == nil {
		limited, cancel := context.WithTimeout(ctx, 2*time.Second)
		nodes := c.StatusAll(limited)
		cancel()

		answers := func(n client.NodeStatus) bool { return n.Err == nil }
		knowsLeader := func(n client.NodeStatus) bool { return n.Status.GetLeader() != "" }
		if slices.ContainsFunc(nodes, answers) && !slices.ContainsFunc(nodes, knowsLeader) {
			return errNoLeader
		}
	}
	return nil
}

// audited adds --reason to a command that the audit log records, and returns it.
func (a *app) audited(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().StringVar(&a.reason, "reason", "", "reason to record in the audit log")
	return cmd
}

// clientFlags adds the flags that withClient uses.
func (a *app) clientFlags(cmd *cobra.Command) {
	a.nodesFlags(cmd)
	cmd.Flags().DurationVar(&a.deadline, "deadline", rpc.DefaultDeadline, "how long to wait for the cluster's response")
	config.Setting(cmd.Flags(), "deadline")
}

// withClient calls run with a new client and a context that expires after --deadline.
func (a *app) withClient(cmd *cobra.Command, run func(ctx context.Context, c *client.Client) (*output, error)) (*output, error) {
	if a.deadline <= 0 {
		return nil, usageErrorf("--deadline must be greater than 0, got %s", a.deadline)
	}
	creds, err := a.clientCredentials()
	if err != nil {
		return nil, err
	}
	c, err := client.New(a.addresses(), rpc.WithCredentials(creds))
	if err != nil {
		return nil, usageErrorf("--nodes (or %s): %w", config.NodesVariable, err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(cmd.Context(), a.deadline)
	var hint sync.WaitGroup
	defer hint.Wait()
	defer cancel()

	hint.Go(func() { a.hintIfNoNodeAnswers(ctx, creds) })
	return run(access.WithReason(ctx, a.reason), c)
}

// hintIfNoNodeAnswers tells the user why a command is silent. The command itself keeps trying until its deadline,
// because the nodes may be starting.
func (a *app) hintIfNoNodeAnswers(ctx context.Context, creds *auth.Credentials) {
	if retry.Sleep(ctx, hintAfter) != nil {
		return
	}
	c, err := client.New(a.addresses(), rpc.WithCredentials(creds))
	if err != nil {
		return
	}
	defer c.Close()

	exists := func(n client.NodeStatus) bool { return rpc.ReasonOf(n.Err) != rpc.ReasonUnreachable }
	if !slices.ContainsFunc(c.StatusAll(ctx), exists) && ctx.Err() == nil {
		fmt.Fprint(a.stderr, line("concordat: warning: no node answers at %s; still trying. If the nodes are elsewhere, set --nodes or %s, "+
			"or load the variables that 'concordat dev' has printed", strings.Join(a.addresses(), ", "), config.NodesVariable))
	}
}

// nodesFlags adds the flags that say how to reach the cluster.
func (a *app) nodesFlags(cmd *cobra.Command) {
	a.tlsFlags(cmd)
	cmd.Flags().StringSliceVar(&a.nodes, "nodes", nil,
		"addresses of some or all nodes, host:port,… (default: $"+config.NodesVariable+", or "+defaultNode+")")
	config.Setting(cmd.Flags(), "nodes")
}

// addresses returns --nodes or, if it is empty, defaultNode.
func (a *app) addresses() []string {
	if len(a.nodes) == 0 {
		return []string{defaultNode}
	}
	return a.nodes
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
	cmd.Flags().BoolVar(&a.insecure, "insecure", false, "disable mTLS and access control; must match across the cluster")
	config.Setting(cmd.Flags(), "credentials", "insecure")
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

// readText reads the text file that an argument names, or stdin if it is "-".
func readText(name string, stdin io.Reader, limit int64) ([]byte, error) {
	if name == "-" {
		return textfile.Read(stdin, limit)
	}
	return textfile.ReadFile(name, limit)
}

// optionalArg returns the only argument, or "" if there is none.
func optionalArg(args []string) string { return strings.Join(args, "") }

// otlpFlag adds the flag --otlp-endpoint.
func otlpFlag(flags *pflag.FlagSet, endpoint *string) {
	flags.StringVar(endpoint, "otlp-endpoint", "", "URL of an OpenTelemetry collector that receives spans over OTLP/HTTP (default: $OTEL_EXPORTER_OTLP_ENDPOINT, or no tracing)")
	config.Secret(flags, "otlp-endpoint", config.WithPassword)
}

// daemonFlags adds the flags for logs and alerts, which nodes and participants share.
func (a *app) daemonFlags(cmd *cobra.Command, webhook *string, repeat *time.Duration) {
	flags := cmd.Flags()
	flags.StringVar(&a.logLevel, "log-level", "info", "minimum level to log: trace, debug, info, warn or error")
	flags.StringVar(&a.logFormat, "log-format", "text", "log format: text, or json for one object per line")
	flags.StringVar(webhook, "alert-webhook", "", "URL to post alerts to in Alertmanager's format, such as http://host:9093/api/v2/alerts")
	flags.DurationVar(repeat, "alert-repeat", *repeat, "how often to resend an active alert to --alert-webhook; it expires after four missed intervals")
	config.Secret(flags, "alert-webhook", config.WithPassword)
}

// logger returns a logger that writes to stderr in the format of --log-format.
func (a *app) logger(levelName string) (hclog.Logger, error) {
	level := hclog.LevelFromString(levelName)
	if level == hclog.NoLevel || level == hclog.Off {
		return nil, usageErrorf("--log-level must be trace, debug, info, warn or error, got %q", levelName)
	}
	if a.logFormat != "text" && a.logFormat != "json" {
		return nil, usageErrorf("--log-format must be text or json, got %q", a.logFormat)
	}
	return hclog.New(&hclog.LoggerOptions{Name: "concordat", Level: level, Output: daemon.LogOutput(a.stderr), JSONFormat: a.logFormat == "json"}), nil
}

// bufferStderr keeps all later writes to stderr from blocking.
func (a *app) bufferStderr() {
	direct, err := a.logger("error")
	if err != nil {
		return // the command fails with the same error
	}
	a.buffered = daemon.NewOutput(a.stderr, direct)
	a.stderr = a.buffered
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
		fields = append(fields, "curl", "curl -K "+shell.Quote(dir.CurlFile()))
	}
	log.Info("credentials", fields...)
	daemon.OnHangup(ctx, func() { creds.Reload() })
	return creds, nil
}

// commandAfterDash accepts arguments only after --.
func commandAfterDash(cmd *cobra.Command, args []string) error {
	if len(args) > 0 && cmd.ArgsLenAtDash() != 0 {
		return fmt.Errorf("put -- before the command, so that concordat does not parse its flags: -- %s", args[0])
	}
	return nil
}

// checkCommand returns a usage error unless args start with a program.
func checkCommand(args []string) error {
	if len(args) == 0 {
		return usageErrorf("specify a command after --")
	}
	return checkProgram(args[0])
}

// checkProgram returns a usage error unless a program exists.
func checkProgram(name string) error {
	_, err := exec.LookPath(name)
	return usageError(prefixed("the command cannot run", err))
}

const configUsage = "YAML `file` with settings; see 'concordat config --help'"

// configure completes the parsed flags of cmd, and warns of misspelled variables.
func (a *app) configure(cmd *cobra.Command) error {
	if len(config.SettingsOf(cmd)) == 0 {
		return nil
	}
	loadErr := config.Load(cmd, a.env) // first, because the log format is a setting
	if config.IsDaemon(cmd) {
		a.bufferStderr()
	}

	for _, warning := range config.UnknownVariables(cmd.Root()) {
		if log, err := a.logger("warn"); err == nil && config.IsDaemon(cmd) {
			log.Warn(warning)
		} else {
			fmt.Fprintln(a.stderr, "concordat: warning:", warning)
		}
	}
	return usageError(loadErr)
}

// withSources adds to a usage error where its flags were set.
func withSources(cmd *cobra.Command, err error) error {
	if exitStatus(err) != exitUsage {
		return err
	}
	return config.AddSources(cmd, err)
}

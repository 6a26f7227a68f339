package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/daemon"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc"
)

// app holds the standard streams, the environment, and the flags that several commands share. Only one command
// runs, so all commands bind their flags to the same fields.
type app struct {
	stdin  io.Reader
	stdout io.Writer
	stderr io.Writer
	env    func(string) string // os.Getenv, except in tests

	buffered *daemon.Output // stderr, if the command is a node or an agent

	credentials string
	insecure    bool
	nodes       []string
	deadline    time.Duration
	reason      string
	format      format
	logLevel    string
	logFormat   string
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	// A second signal kills the process immediately.
	context.AfterFunc(ctx, stop)
	a := &app{stdin: os.Stdin, stdout: os.Stdout, stderr: os.Stderr, env: os.Getenv}
	os.Exit(a.execute(ctx, os.Args[1:]))
}

// execute runs the command in args and returns its exit status. Canceling ctx stops the command gracefully.
func (a *app) execute(ctx context.Context, args []string) int {
	root := newRootCommand(a)
	root.SetArgs(args)
	root.SetOut(a.stdout)
	root.SetErr(a.stderr)
	parsed := false
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		parsed = true
		return a.configure(cmd)
	}
	cmd, err := root.ExecuteContextC(ctx)
	if !parsed { // wrong flags or a wrong number of arguments
		err = usageError(err)
	}
	status := a.report(cmd, withSources(cmd, err))
	if a.buffered != nil {
		a.buffered.Flush()
	}
	return status
}

// pflag shows the optional value of every boolean flag in the help. Spaces in its place keep the columns aligned.
func init() {
	const values = "[=true|false]"
	cobra.AddTemplateFunc("withoutBoolValues", strings.NewReplacer(values, strings.Repeat(" ", len(values))).Replace)
}

func newRootCommand(a *app) *cobra.Command {
	root := group(&cobra.Command{
		Use:   "concordat",
		Short: "A highly available coordinator for distributed transactions",
		Long: `Concordat coordinates distributed transactions with two-phase commit (2PC/XA): a
transaction commits in all participating databases and services, or in none. A three-node
cluster tolerates the failure of one node.

Exit status: 0 success or committed; 1 error; 2 bad usage; 3 the transaction aborted;
4 the cluster is unavailable, or the outcome is unknown (the transaction id is printed).`,
		Example: `  concordat demo
  concordat dev --postgres seats=postgres://127.0.0.1/seats
  concordat tx list --failed
  concordat server --id n1 --data-dir data/n1 --peers n1=127.0.0.1:7101
  concordat cluster bootstrap
  concordat agent kv --name seats --data-dir data/seats --listen 127.0.0.1:7301
  concordat tx submit --branch 'seats={"ops":[{"op":"put","key":"1A","value":"ann"}]}'`,
	})
	section := func(title string, commands ...*cobra.Command) {
		root.AddGroup(&cobra.Group{ID: title, Title: title + ":"})
		for _, cmd := range commands {
			cmd.GroupID = title
		}
		group(root, commands...)
	}
	section("Try and develop", newDemoCommand(a), newDevCommand(a), newSurveyCommand(a), newKVCommand(a))
	section("Inspect and troubleshoot", newTxCommand(a), newUICommand(a), newDoctorCommand(a), newAlertsCommand(a))
	section("Set up and run", newInitCommand(a), newServerCommand(a), newAgentCommand(a), newDatabaseCommand(a), newConfigCommand(a))
	section("Operate", newClusterCommand(a), newParticipantsCommand(a))
	section("Back up the databases", newDumpCommand(a), newRestorePointCommand(a))
	section("Control access", newCertCommand(a), newAccessCommand(a), newTokenCommand(a), newAuditCommand(a))
	group(root, newVersionCommand(a))

	for _, cmd := range config.EveryCommand(root) {
		config.TrimLists(cmd)
		if len(config.SettingsOf(cmd)) > 0 {
			cmd.Flags().String("config", "", configUsage)
			config.Setting(cmd.Flags(), "config")
		}
	}

	root.Version = versionLine()
	root.SetVersionTemplate("{{.Version}}\n")
	root.SetUsageTemplate(strings.ReplaceAll(root.UsageTemplate(), ".FlagUsages", ".FlagUsages | withoutBoolValues"))
	root.SilenceErrors = true
	root.SilenceUsage = true
	root.CompletionOptions.SetDefaultShellCompDirective(cobra.ShellCompDirectiveNoFileComp)
	return root
}

// group adds subcommands to cmd. Without arguments cmd prints its help, and an unknown subcommand is a usage
// error. Subcommands that do not set Args accept no arguments.
func group(cmd *cobra.Command, subcommands ...*cobra.Command) *cobra.Command {
	cmd.AddCommand(subcommands...)
	for _, sub := range subcommands {
		if sub.Args == nil {
			sub.Args = cobra.NoArgs
		}
	}
	cmd.Args = cobra.ArbitraryArgs
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return cmd.Help()
		}
		cmd.SuggestionsMinimumDistance = 2
		if near := cmd.SuggestionsFor(args[0]); len(near) > 0 {
			return usageErrorf("%q has no command %q; did you mean %s?", cmd.CommandPath(), args[0], strings.Join(near, " or "))
		}
		return usageErrorf("%q has no command %q", cmd.CommandPath(), args[0])
	}
	return cmd
}

// Exit statuses. Scripts depend on these values.
const (
	exitDone        = 0 // done, or the submitted transaction committed
	exitError       = 1
	exitUsage       = 2
	exitAborted     = 3 // the submitted transaction aborted
	exitUnavailable = 4 // the cluster is unavailable, or the outcome is unknown
	exitWarnings    = 5 // 'survey' has findings, or 'database check' has some but setup would accept the database
	exitUnfit       = 6 // 'database check' has found something that setup would refuse
)

// errReported ends a command without a message, because its output already describes the failure.
var errReported = errors.New("see the output")

// statusError is an error with a specific exit status.
type statusError struct {
	error
	status int
}

func (e statusError) Unwrap() error { return e.error }

// usageError marks err as the result of an invalid command line. It returns nil for nil.
func usageError(err error) error {
	if err == nil {
		return nil
	}
	return statusError{err, exitUsage}
}

func usageErrorf(format string, args ...any) error { return usageError(fmt.Errorf(format, args...)) }

// prefixed puts a prefix before the message of err. It returns nil for nil.
func prefixed(prefix string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", prefix, err)
}

// exitStatus returns the exit status of a command that returned err.
func exitStatus(err error) int {
	if err == nil {
		return exitDone
	}
	if s, ok := errors.AsType[statusError](err); ok {
		return s.status
	}
	if e, ok := errors.AsType[*rpc.Error](err); ok {
		switch e.Reason.Code() {
		case codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded, codes.Canceled, codes.Unknown:
			return exitUnavailable // a retry may succeed
		}
	}
	return exitError
}

// report prints err on stderr and returns the corresponding exit status.
func (a *app) report(cmd *cobra.Command, err error) int {
	if u, ok := errors.AsType[*rpc.UnknownOutcome](err); ok && rpc.ReasonOf(u.Err) != rpc.ReasonMayHaveCommitted {
		fmt.Fprintf(a.stderr, "concordat: the outcome of transaction %s is not known: %v\n"+
			"It may still commit. To get the outcome, rerun the command with --id %s --since %d. To abort it, run '%s'.\n",
			u.ID, u.Err, u.ID, u.Since, shell.Command("concordat tx abort", u.ID, "--since", count(u.Since)))
		return exitUnavailable
	}

	status := exitStatus(err)
	if err == nil || errors.Is(err, errReported) {
		return status
	}
	fmt.Fprintf(a.stderr, "concordat: %v\n", err)
	if status == exitUsage {
		fmt.Fprintf(a.stderr, "Run '%s --help' for usage.\n", cmd.CommandPath())
	}
	return status
}

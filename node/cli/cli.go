package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"runtime/debug"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc"
)

// app holds the standard streams and the environment of all commands.
type app struct {
	stdin  io.Reader
	stdout io.Writer
	stderr io.Writer
	env    func(string) string // os.Getenv, except in tests
	tls    tlsFlags            // of the command that runs
}

// Main runs the command in args, which excludes the program name, and returns its exit status. Canceling ctx
// stops the command gracefully.
func Main(ctx context.Context, args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	a := &app{stdin: stdin, stdout: stdout, stderr: stderr, env: os.Getenv}
	root := newRootCommand(a)
	root.SetArgs(args)
	root.SetIn(stdin)
	root.SetOut(stdout)
	root.SetErr(stderr)
	parsed := false
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		parsed = true
		return a.configure(cmd)
	}
	cmd, err := root.ExecuteContextC(ctx)
	if err != nil && !parsed { // wrong flags or a wrong number of arguments
		err = &usageError{err}
	}
	return a.report(cmd, withSources(cmd, err))
}

func newRootCommand(a *app) *cobra.Command {
	root := group(&cobra.Command{
		Use:   "concordat",
		Short: "A highly available transaction coordinator",
		Long: `Concordat uses two-phase commit to commit a transaction at all of its participants
or at none. A cluster of three nodes keeps working when one of them fails.

Exit status: 0 success or committed; 1 error; 2 bad usage; 3 the transaction aborted;
4 the cluster is unavailable, or the outcome is unknown (the transaction id is printed).`,
		Example: `  concordat demo
  concordat server --id n1 --data-dir data/n1 --peers n1=127.0.0.1:7101
  concordat participant kv --name seats --data-dir data/seats --listen 127.0.0.1:7301
  concordat tx submit --branch 'seats={"ops":[{"op":"put","key":"1A","value":"ann"}]}'`,
	},
		newDemoCommand(a),
		newInitCommand(a),
		newServerCommand(a),
		newParticipantCommand(a),
		newTxCommand(a),
		newClusterCommand(a),
		newParticipantsCommand(a),
		newCertCommand(a),
		newKVCommand(a),
		newBackupCommand(a),
		newRestoreCommand(a),
		newAlertsCommand(a),
		newAccessCommand(a),
		newTokenCommand(a),
		newAuditCommand(a),
		newUICommand(a),
		newDoctorCommand(a),
		newConfigCommand(a),
		newBenchCommand(a),
		newVersionCommand(a),
	)
	addConfigFlags(root)
	root.SilenceErrors, root.SilenceUsage = true, true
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
)

// usageError reports an invalid command line.
type usageError struct{ err error }

func (e *usageError) Error() string { return e.err.Error() }
func (e *usageError) Unwrap() error { return e.err }

func usageErrorf(format string, args ...any) error {
	return &usageError{fmt.Errorf(format, args...)}
}

// statusError sets the exit status without printing a message.
type statusError struct{ status int }

func (e *statusError) Error() string { return fmt.Sprintf("exit status %d", e.status) }

// report prints err on stderr and returns the corresponding exit status.
func (a *app) report(cmd *cobra.Command, err error) int {
	if err == nil {
		return exitDone
	}
	if s, ok := errors.AsType[*statusError](err); ok {
		return s.status
	}
	if u, ok := errors.AsType[*rpc.UnknownOutcome](err); ok {
		fmt.Fprintf(a.stderr, "concordat: the outcome of transaction %s is not known: %v\n"+
			"It may still commit. To get the outcome, rerun the command with --id %s --since %d. To abort it, run 'concordat tx abort %s --since %d'.\n",
			u.ID, u.Err, u.ID, u.Since, u.ID, u.Since)
		return exitUnavailable
	}
	fmt.Fprintf(a.stderr, "concordat: %v\n", err)
	if _, ok := errors.AsType[*usageError](err); ok {
		fmt.Fprintf(a.stderr, "Run '%s --help' for usage.\n", cmd.CommandPath())
		return exitUsage
	}
	if e, ok := errors.AsType[*rpc.Error](err); ok && unavailable(e) {
		return exitUnavailable
	}
	return exitError
}

// unavailable reports whether e is temporary, so that a retry may succeed.
func unavailable(e *rpc.Error) bool {
	switch e.Reason.Code() {
	case codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded, codes.Canceled, codes.Unknown:
		return true
	}
	return false
}

func newVersionCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "version",
		Short:   "Print the version of this program",
		Example: "  concordat version -o json",
	}
	out := a.outputFlag(cmd)
	cmd.RunE = func(*cobra.Command, []string) error {
		version, commit := node.Version(), commit()
		return out.print(object{"version": version, "commit": commit, "go": runtime.Version(), "max_cluster_version": fsm.MaxVersion},
			line("concordat %s (commit %s, %s, cluster versions up to %d)", version, dash(commit), runtime.Version(), fsm.MaxVersion))
	}
	return cmd
}

// commit returns the VCS revision of the build, or "".
func commit() string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return ""
	}
	for _, s := range info.Settings {
		if s.Key == "vcs.revision" {
			return s.Value
		}
	}
	return ""
}

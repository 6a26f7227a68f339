package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/participant/conformance"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// serveOff is the value of --serve that skips the inquiry checks.
const serveOff = "off"

type conformFlags struct {
	cfg     conformance.Config
	serve   string
	payload string
	only    string
}

func newParticipantsConformCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "conform --endpoint host:port [-- COMMAND ARG…]",
		Short: "Test whether a participant, written in any language, follows the protocol",
		Long: `Test whether a participant follows the protocol in docs/participants.md. The command
acts as the cluster: it sends Prepare, Commit and Rollback to --endpoint, and answers
inquiries about in-doubt branches at --serve. Configure the participant to use that
address as its cluster; a COMMAND receives it in CONCORDAT_NODES.

The test has the identity node/conform, from the CA in --credentials. A COMMAND receives
that directory in CONCORDAT_CREDENTIALS or, with --name, its own credentials file.

With a COMMAND, the test starts the participant, kills it (kill -9) and restarts it
with the same arguments, to check that its responses were durable. Without a COMMAND
these checks are skipped.

Use a dedicated participant with empty data, or with data from an earlier test: the
test binds the data to a fake cluster.

By default the participant must understand {"ops":[{"op":"add","key":K,"delta":1},
{"op":"get","key":K}]}. For another format, pass --payload with a file that has {key}
in place of a key. The effects of such a payload are not checked.

With --operation, the test also checks the open branches of interactive transactions.

Exit status: 0 no check failed; 1 a check failed; 2 bad usage; 4 the participant does
not respond.`,
		Example: `  concordat participants conform --endpoint 127.0.0.1:7301 --serve 127.0.0.1:7001
  concordat participants conform --endpoint 127.0.0.1:7301 -- ./my-participant --listen 127.0.0.1:7301 --data /tmp/new`,
		Args: cobra.ArbitraryArgs,
	}
	var f conformFlags
	out := a.outputFlag(cmd)
	a.tls.addTo(cmd)
	flags := cmd.Flags()
	flags.StringVar(&f.cfg.Endpoint, "endpoint", "", "address of the participant to test, host:port")
	flags.StringVar(&f.cfg.Name, "name", "", "expected name of the participant (default: the name it reports)")
	flags.StringVar(&f.cfg.Incarnation, "incarnation", "", "expected incarnation of the participant's data (default: the one it reports)")
	flags.StringVar(&f.serve, "serve", defaultNode, `address at which to answer the participant's inquiries, host:port (port 0 picks a free one), or "off" to skip those checks`)
	flags.StringVar(&f.payload, "payload", "", "file with a custom payload, in which {key} is replaced by a key")
	flags.StringVar(&f.cfg.Operation, "operation", "", `URL at which a POST of {"key":K,"delta":N} adds N to K in the caller's transaction, and fails if the sum is negative`)
	flags.StringVar(&f.only, "run", "", "run only the checks whose names match this regular expression")
	flags.DurationVar(&f.cfg.Patience, "patience", 10*time.Second, "how long to wait for the participant to act, for example to start or to send an inquiry")
	flags.DurationVar(&f.cfg.Silence, "silence", 3*time.Second, "how long to withhold the outcome of an in-doubt branch, to check that it stays prepared")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if dash := cmd.ArgsLenAtDash(); dash > 0 || dash < 0 && len(args) > 0 {
			return usageErrorf("%q: the participant's command goes after --", args[0])
		}
		return f.run(cmd.Context(), a, out, args)
	}
	return cmd
}

// run runs the checks and prints their results.
func (f *conformFlags) run(ctx context.Context, a *app, out *output, command []string) (err error) {
	cfg := &f.cfg
	if err := f.complete(); err != nil {
		return err
	}
	env, err := f.secure(a.tls, len(command) > 0)
	if err != nil {
		return err
	}
	if f.serve != serveOff {
		if cfg.Listener, err = rpc.Listen("--serve", f.serve); err != nil {
			return &usageError{err}
		}
	}
	if len(command) > 0 {
		dir, err := os.MkdirTemp("", "concordat-conform-")
		if err != nil {
			return err
		}
		defer func() { _ = os.RemoveAll(dir) }()
		if cfg.Listener != nil {
			env = append(env, nodesVariable+"="+cfg.Listener.Addr().String())
		}
		cfg.Process = &childProcess{local.NewProcess("participant", command[0], dir, command[1:], env)}
	}
	if out.format == formatTable {
		cfg.Progress = func(r conformance.Result) { showResult(a.stdout, r) }
	}
	report, err := conformance.Run(ctx, *cfg)
	if err != nil {
		if rpc.ReasonOf(err) == rpc.ReasonInvalidArgument {
			return &usageError{err}
		}
		return err
	}
	if err := out.print(report, func(w io.Writer) {
		fmt.Fprintf(w, "\nparticipant %s (%s) at %s: %d passed, %d failed, %d skipped\n",
			printable(report.Name), printable(report.Kind), report.Endpoint, report.Passed, report.Failed, report.Skipped)
	}); err != nil {
		return err
	}
	if report.Failed > 0 {
		return &statusError{exitError}
	}
	return nil
}

// secure sets the credentials of the test, and returns the environment that gives a child its own.
func (f *conformFlags) secure(flags tlsFlags, hasChild bool) (env []string, err error) {
	if flags.insecure {
		return []string{"CONCORDAT_INSECURE=true"}, nil
	}
	if f.cfg.Credentials, err = auth.FindServer(flags.path, auth.Node.Named("conform"), []string{f.serve}, nil); err != nil {
		return nil, err
	}
	path := filepath.Dir(f.cfg.Credentials.Path())
	if id := auth.Participant.Named(f.cfg.Name); hasChild && id.Validate() == nil {
		child, err := auth.FindServer(path, id, nil, nil)
		if err != nil {
			return nil, err
		}
		path = child.Path()
	}
	return []string{auth.Variable + "=" + path}, nil
}

// complete validates the flags and fills in f.cfg.
func (f *conformFlags) complete() (err error) {
	if f.cfg.Endpoint == "" {
		return usageErrorf("--endpoint: specify the address of the participant, host:port")
	}
	if f.payload != "" {
		b, err := os.ReadFile(f.payload)
		if err != nil {
			return usageErrorf("--payload: %w", err)
		}
		if f.cfg.Payload = strings.TrimSpace(string(b)); f.cfg.Payload == "" {
			return usageErrorf("--payload: %s is empty", f.payload)
		}
	}
	if f.only != "" {
		if f.cfg.Only, err = regexp.Compile(f.only); err != nil {
			return usageErrorf("--run: %w", err)
		}
	}
	return nil
}

// showResult writes the result of one check, sanitizing text that came from the participant.
func showResult(w io.Writer, r conformance.Result) {
	fmt.Fprintf(w, "%-4s  %-3s  %s\n", r.Status, r.Rule, r.Check)
	for _, line := range []struct{ head, text string }{
		{"sent", r.Sent}, {"expected", r.Expected}, {"got", r.Got}, {"why", r.Why}, {"note", r.Note},
	} {
		if line.text != "" {
			fmt.Fprintf(w, "           %-9s %s\n", line.head+":", printable(line.text))
		}
	}
}

// childProcess is the participant under test.
type childProcess struct{ *local.Process }

// Kill kills the child's whole process group: the command may be a script that started the participant.
func (s *childProcess) Kill() error {
	if !s.Running() {
		return nil
	}
	if err := syscall.Kill(-s.PID(), syscall.SIGKILL); err != nil && !errors.Is(err, syscall.ESRCH) {
		return err
	}
	_ = s.Wait() // always reports the kill
	return nil
}

func (s *childProcess) Ended() error { return s.Crashed() }

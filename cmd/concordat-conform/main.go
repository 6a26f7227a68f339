// Command concordat-conform runs the conformance suite against a participant in any language.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/participant/conformance/suite"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal kills the process
	os.Exit(exitStatus(newCommand().ExecuteContext(ctx)))
}

// usageError is the result of an invalid command line.
type usageError struct{ error }

// exitStatus returns one of the statuses that the help lists.
func exitStatus(err error) int {
	switch {
	case err == nil:
		return 0
	case errors.As(err, new(usageError)), rpc.ReasonOf(err) == rpc.ReasonInvalidArgument:
		return 2
	case rpc.ReasonOf(err).Code() == codes.Unavailable:
		return 4
	}
	return 1
}

type conformFlags struct {
	credentials string
	insecure    bool
	format      string
	cfg         suite.Config
	serve       string
	payload     string
	only        string
}

func newCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "concordat-conform --endpoint host:port [-- COMMAND ARG…]",
		Short: "Test whether a participant follows the gRPC protocol, which is unstable",
		Long: `Test whether a participant follows the protocol in docs/reference/participant-protocol.md.
That protocol is unstable: any release may change it, so repeat the test with each release.

The command acts as the cluster: it sends Prepare, Commit and Rollback to --endpoint, and
answers inquiries about in-doubt branches at --serve. Configure the participant to use that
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

Exit status: 0 no check failed; 1 a check failed; 2 bad usage; 4 the participant does
not respond.`,
		Example: `  concordat-conform --endpoint 127.0.0.1:7301 --serve 127.0.0.1:7001
  concordat-conform --endpoint 127.0.0.1:7301 -- ./my-participant --listen 127.0.0.1:7301 --data /tmp/new`,
		Args:         cobra.ArbitraryArgs,
		SilenceUsage: true,
	}
	var f conformFlags
	flags := cmd.Flags()
	flags.StringVar(&f.credentials, "credentials", "", "`path` of the directory with the CA (default: $"+auth.Variable+", or concordat in the user's configuration directory)")
	flags.BoolVar(&f.insecure, "insecure", false, "disable TLS")
	flags.StringVarP(&f.format, "output", "o", "table", "output `format`: table or json")
	flags.StringVar(&f.cfg.Endpoint, "endpoint", "", "address of the participant to test, host:port")
	flags.StringVar(&f.cfg.Name, "name", "", "expected name of the participant (default: the name it reports)")
	flags.StringVar(&f.cfg.Incarnation, "incarnation", "", "expected incarnation of the participant's data (default: the one it reports)")
	flags.StringVar(&f.serve, "serve", "127.0.0.1:7001", `address at which to answer the participant's inquiries, host:port (port 0 picks a free one), or "off" to skip those checks`)
	flags.StringVar(&f.payload, "payload", "", "file with a custom payload, in which {key} is replaced by a key")
	flags.StringVar(&f.only, "run", "", "run only the checks whose names match this regular expression")
	flags.DurationVar(&f.cfg.Patience, "patience", 10*time.Second, "how long to wait for the participant to act, for example to start or to send an inquiry")
	flags.DurationVar(&f.cfg.Silence, "silence", 3*time.Second, "how long to withhold the outcome of an in-doubt branch, to check that it stays prepared")

	cmd.RunE = func(_ *cobra.Command, args []string) error {
		if len(args) > 0 && cmd.ArgsLenAtDash() != 0 {
			return usageError{fmt.Errorf("%q: the participant's command goes after --", args[0])}
		}
		if err := f.complete(); err != nil {
			return usageError{err}
		}
		return f.run(cmd.Context(), cmd.OutOrStdout(), args)
	}
	cmd.SetFlagErrorFunc(func(_ *cobra.Command, err error) error { return usageError{err} })
	return cmd
}

// run runs the checks. If command is not empty, it starts the participant.
func (f *conformFlags) run(ctx context.Context, out io.Writer, command []string) error {
	cfg := &f.cfg
	env, err := f.secure(len(command) > 0)
	if err != nil {
		return err
	}
	if f.serve != "off" {
		if cfg.Listener, err = rpc.Listen("--serve", f.serve); err != nil {
			return usageError{err}
		}
		env = append(env, "CONCORDAT_NODES="+cfg.Listener.Addr().String())
	}
	if len(command) > 0 {
		dir, err := os.MkdirTemp("", "concordat-conform-")
		if err != nil {
			return err
		}
		defer os.RemoveAll(dir)
		cfg.Process = &childProcess{localcluster.NewProcess("participant", command[0], dir, command[1:], env)}
	}
	if f.format == "table" {
		cfg.Progress = func(r suite.Result) { printCheck(out, r) }
	}

	r, err := suite.Run(ctx, *cfg)
	if err != nil {
		return err
	}
	if f.format == "json" {
		err = json.NewEncoder(out).Encode(r)
	} else {
		summary := fmt.Sprintf("participant %s (%s) at %s: %d passed, %d failed, %d skipped", r.Name, r.Kind, r.Endpoint, r.Passed, r.Failed, r.Skipped)
		_, err = fmt.Fprintf(out, "\n%s\n", explain.Printable(summary))
	}
	if r.Failed > 0 {
		return errors.New("the participant does not conform")
	}
	return err
}

func printCheck(out io.Writer, r suite.Result) {
	fmt.Fprintf(out, "%-4s  %-3s  %s\n", r.Status, r.Rule, r.Check)
	for _, detail := range []struct{ label, text string }{
		{"sent:", r.Sent}, {"expected:", r.Expected}, {"got:", r.Got}, {"why:", r.Why}, {"note:", r.Note},
	} {
		if detail.text != "" {
			fmt.Fprintf(out, "           %-9s %s\n", detail.label, explain.Printable(detail.text))
		}
	}
}

// secure sets the credentials of the test, and returns the environment that gives a child its own.
func (f *conformFlags) secure(hasChild bool) (env []string, err error) {
	if f.insecure {
		return []string{"CONCORDAT_INSECURE=true"}, nil
	}
	if f.cfg.Credentials, err = auth.FindServer(f.credentials, auth.Node.Named("conform"), []string{f.serve}, nil); err != nil {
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
		return errors.New("--endpoint: specify the address of the participant, host:port")
	}
	if f.format != "table" && f.format != "json" {
		return fmt.Errorf("--output: table or json, got %q", f.format)
	}
	if f.payload != "" {
		b, err := os.ReadFile(f.payload)
		if err != nil {
			return fmt.Errorf("--payload: %w", err)
		}
		if f.cfg.Payload = strings.TrimSpace(string(b)); f.cfg.Payload == "" {
			return fmt.Errorf("--payload: %s is empty", f.payload)
		}
	}
	if f.only != "" {
		if f.cfg.Only, err = regexp.Compile(f.only); err != nil {
			return fmt.Errorf("--run: %w", err)
		}
	}
	return nil
}

// childProcess is the participant under test.
type childProcess struct{ *localcluster.Process }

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

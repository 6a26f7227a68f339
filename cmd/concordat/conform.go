package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/participant/conformance/suite"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

type conformFlags struct {
	cfg     suite.Config
	serve   string
	payload string
	only    string
}

func newParticipantsConformCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "conform --endpoint host:port [-- COMMAND ARG…]",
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
		Example: `  concordat participants conform --endpoint 127.0.0.1:7301 --serve 127.0.0.1:7001
  concordat participants conform --endpoint 127.0.0.1:7301 -- ./my-participant --listen 127.0.0.1:7301 --data /tmp/new`,
		Args: cobra.ArbitraryArgs,
	}
	var f conformFlags
	a.tlsFlags(cmd)
	flags := cmd.Flags()
	flags.StringVar(&f.cfg.Endpoint, "endpoint", "", "address of the participant to test, host:port")
	flags.StringVar(&f.cfg.Name, "name", "", "expected name of the participant (default: the name it reports)")
	flags.StringVar(&f.cfg.Incarnation, "incarnation", "", "expected incarnation of the participant's data (default: the one it reports)")
	flags.StringVar(&f.serve, "serve", defaultNode, `address at which to answer the participant's inquiries, host:port (port 0 picks a free one), or "off" to skip those checks`)
	flags.StringVar(&f.payload, "payload", "", "file with a custom payload, in which {key} is replaced by a key")
	flags.StringVar(&f.only, "run", "", "run only the checks whose names match this regular expression")
	flags.DurationVar(&f.cfg.Patience, "patience", 10*time.Second, "how long to wait for the participant to act, for example to start or to send an inquiry")
	flags.DurationVar(&f.cfg.Silence, "silence", 3*time.Second, "how long to withhold the outcome of an in-doubt branch, to check that it stays prepared")
	return a.printing(cmd, func(args []string) (*output, error) {
		if dash := cmd.ArgsLenAtDash(); dash > 0 || dash < 0 && len(args) > 0 {
			return nil, usageErrorf("%q: the participant's command goes after --", args[0])
		}
		if err := f.complete(); err != nil {
			return nil, usageError(err)
		}
		return f.run(cmd.Context(), a, args)
	})
}

// run runs the checks. If command is not empty, it starts the participant.
func (f *conformFlags) run(ctx context.Context, a *app, command []string) (*output, error) {
	cfg := &f.cfg
	env, err := f.secure(a, len(command) > 0)
	if err != nil {
		return nil, err
	}
	if f.serve != "off" {
		if cfg.Listener, err = rpc.Listen("--serve", f.serve); err != nil {
			return nil, usageError(err)
		}
		env = append(env, nodesVariable+"="+cfg.Listener.Addr().String())
	}
	if len(command) > 0 {
		dir, err := os.MkdirTemp("", "concordat-conform-")
		if err != nil {
			return nil, err
		}
		defer os.RemoveAll(dir)
		cfg.Process = &childProcess{localcluster.NewProcess("participant", command[0], dir, command[1:], env)}
	}
	if a.format == formatTable {
		cfg.Progress = func(r suite.Result) { fmt.Fprint(a.stdout, checkText(r)) }
	}
	r, err := suite.Run(ctx, *cfg)
	if rpc.ReasonOf(err) == rpc.ReasonInvalidArgument {
		err = usageError(err)
	}
	if err != nil {
		return nil, err
	}
	out := show(r, line("\nparticipant %s (%s) at %s: %d passed, %d failed, %d skipped", r.Name, r.Kind, r.Endpoint, r.Passed, r.Failed, r.Skipped))
	if r.Failed > 0 {
		out.err = errReported
	}
	return out, nil
}

// secure sets the credentials of the test, and returns the environment that gives a child its own.
func (f *conformFlags) secure(a *app, hasChild bool) (env []string, err error) {
	if a.insecure {
		return []string{"CONCORDAT_INSECURE=true"}, nil
	}
	if f.cfg.Credentials, err = auth.FindServer(a.credentials, auth.Node.Named("conform"), []string{f.serve}, nil); err != nil {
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
		f.cfg.Only, err = regexp.Compile(f.only)
	}
	return prefixed("--run", err)
}

// checkText returns the result of one check.
func checkText(r suite.Result) *text {
	return line("%-4s  %-3s  %s", r.Status, r.Rule, r.Check).
		lines("           sent:     %s", r.Sent).
		lines("           expected: %s", r.Expected).
		lines("           got:      %s", r.Got).
		lines("           why:      %s", r.Why).
		lines("           note:     %s", r.Note)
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

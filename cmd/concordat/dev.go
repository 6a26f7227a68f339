package main

import (
	"errors"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/daemon"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/dev"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/subprocess"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc/auth"
)

func newDevCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "dev [--postgres NAME=DSN]… [--mysql NAME=DSN]… [--kv NAME]… [-- COMMAND [ARGUMENT...]]",
		Short: "Run a node, the console and agents in one process, for development",
		Long: `Run one node, the web console and the named participants on 127.0.0.1 until Ctrl-C. When
all are ready, print the environment variables for your application as shell commands. TLS
and access control are on; the application is client/dev, which may use all participants.
With these variables, commands such as 'concordat tx list' need no flags. They run as
operator/admin, through CONCORDAT_OPERATOR_CREDENTIALS, which the libraries do not read.

It also prints a link to the console, which works until dev exits. Keep the output
private: it contains the signing key, and the link gives operator access to any user of
this machine.

With COMMAND, such as your integration tests, dev prints neither. It runs COMMAND with the
variables set, ends the processes that remain in COMMAND's process group, settles the
transactions that are still prepared, and exits with COMMAND's status. It fails if a
database stays unreachable for a minute. By default it uses new ports and a separate data
directory for each set of databases, so instances on different databases can run in parallel.
COMMAND gets a new signing key, unless CONCORDAT_SIGNING_KEYS is already set.
See
https://github.com/concordat-tx/concordat/blob/main/docs/guides/testing.md

The data directory keeps the log, the certificates and the signing key, so a restart
settles what was prepared, and applications keep their variables.

You can change the participants between starts: dev accepts a database that was recreated,
restored or renamed, and removes a participant that is no longer listed once no
transaction is waiting for it. If the DSN's user has sufficient privileges, dev runs
'concordat database setup' itself. It refuses a database that another cluster uses.
Give it the server's direct address, even if your application connects through a pooler.

Do not use dev in production: one node is not highly available. Every user of this machine
can read a command line, so put passwords in $PGPASSWORD or ~/.pgpass, and in $MYSQL_PWD.`,
		Example: `  concordat dev --postgres seats=postgres://seats@127.0.0.1/seats --mysql 'payments=pay@tcp(127.0.0.1)/pay'
  concordat dev --kv profiles --data-dir test-data --port 0 -o json
  concordat dev --postgres seats=postgres://127.0.0.1/seats_test -- go test ./...`,
		Args: commandAfterDash,
	}
	cmd.AddCommand(newCheckRollbackCommand(a))

	d := &dev.Options{OnReady: a.printReady}
	flags := cmd.Flags()
	postgres := flags.StringArray("postgres", nil, "run an agent for a PostgreSQL database, `NAME=DSN` with postgres://USER@HOST:PORT/DATABASE; repeatable")
	mysql := flags.StringArray("mysql", nil, "run an agent for a MySQL or MariaDB (experimental) database, `NAME=DSN` with mysql://USER@HOST:PORT/DATABASE or USER@tcp(HOST:PORT)/DATABASE; repeatable")
	kv := flags.StringArray("kv", nil, "run an embedded key-value store with this `NAME`; repeatable")
	flags.StringVar(&d.Dir, "data-dir", "", "directory for the log, the certificates and the key-value stores (default: .concordat-dev in the home directory; with a command, a subdirectory of it for these databases)")
	flags.Uint16Var(&d.Port, "port", 7400, "port of the HTTP API; gRPC and the console use the next two. 0 picks free ports: new ones with a command, where 0 is the default, and otherwise the previous ones if possible")
	flags.BoolVar(&d.AllowSQL, "allow-sql", false, "let the agents execute the SQL statements of submitted transactions; interactive transactions do not need this")
	flags.BoolVar(&d.TakeOver, "take-over", false, "take over databases whose cluster is gone, such as that of a deleted data directory; this rolls back its prepared branches")
	flags.BoolVar(&d.Debug, "debug", false, "add 14 minutes to the timeouts of interactive transactions, so that you can stop at a breakpoint in a caller or a service; start both with the variables that dev prints")
	otlpFlag(flags, &d.OTLP)
	config.Setting(flags, "otlp-endpoint")
	level := flags.String("log-level", "warn", "minimum level to log: trace, debug, info, warn or error")
	return a.printing(cmd, func(command []string) (_ *output, err error) {
		a.logFormat = "text"
		commandStderr := a.stderr // the command may need the terminal itself
		a.bufferStderr()
		if d.Log, err = a.logger(*level); err != nil {
			return nil, err
		}
		d.NodeLog, _ = a.logger(*level)
		d.MySQLPassword = a.env("MYSQL_PWD") // PostgreSQL's driver reads its variable itself
		err = errors.Join(d.Add("postgres", *postgres), d.Add("mysql", *mysql), d.Add("kv", *kv), daemon.CheckOTLP(d.OTLP))
		if err != nil {
			return nil, usageError(err)
		}
		if d.Port > 65533 {
			return nil, usageErrorf("--port must be between 0 and 65533, got %d", d.Port)
		}

		if cmd.ArgsLenAtDash() >= 0 {
			if err := checkCommand(command); err != nil {
				return nil, err
			}
			d.Command = &subprocess.Command{Args: command, Stdin: a.stdin, Stdout: a.stdout, Stderr: commandStderr}
			d.CommandSigningKeys = a.env(config.SigningKeysVariable)
			if !flags.Changed("port") {
				d.Port = 0
			}
		}

		status, err := dev.Run(cmd.Context(), *d)
		switch {
		case d.Command == nil && cmd.Context().Err() != nil: // Ctrl-C is the normal end
			return nil, nil
		case err == nil && status != 0:
			return nil, statusError{errReported, status}
		}
		return nil, prefixed("dev", err)
	})
}

// printReady prints the variables of an application, and the link to the console.
func (a *app) printReady(ready dev.Ready) error {
	t := line("export %s=%s", config.HTTPNodesVariable, ready.Env[config.HTTPNodesVariable]).
		line("export %s=%s", auth.Variable, shell.Quote(ready.Env[auth.Variable])).
		line("export %s=%s", config.SigningKeysVariable, shell.Quote(ready.Env[config.SigningKeysVariable])).
		line("export %s=%s", config.DebugTimeoutsVariable, ready.Env[config.DebugTimeoutsVariable]).
		line("export %s=%s", config.NodesVariable, ready.Nodes).
		line("export %s=%s", config.OperatorVariable, shell.Quote(ready.OperatorCredentials)).
		line("# Console: %s", ready.Console).
		line("# HTTP: curl -K %s %s/v1/cluster", shell.Quote(ready.CurlFile), ready.Env[config.HTTPNodesVariable])
	if a.format == formatJSON {
		a.format = formatLines // a reader cannot wait for the end of the output
	}
	return a.print(show(ready, t), nil)
}

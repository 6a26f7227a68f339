package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/subprocess"
	"github.com/concordat-tx/concordat/participant/schema"
)

const (
	maxDrainTimeout = time.Hour
	// migrationStopTime lets an interrupted migration tool clean up, and a nested drain reopen its database.
	migrationStopTime = 10 * time.Second
)

// databaseDrain is one run of 'concordat database drain'.
type databaseDrain struct {
	*app
	timeout    time.Duration
	keepClosed bool
	migration  bool
	command    []string // the operator's program and its arguments; may be empty
}

func newDatabaseDrainCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "drain --admin-dsn DSN [-- COMMAND [ARGUMENT...]]",
		Short: "Briefly drain a database for maintenance, and run a command",
		Long: `Open a short maintenance window in which a database has no branches.

New branches wait for up to 3 s, and then fail with a conflict: see
https://github.com/concordat-tx/concordat/blob/main/docs/operate/maintenance.md

Open branches are listed and allowed to finish. Once all have committed or rolled back,
COMMAND runs, if given, and the database then accepts branches again. Local transactions are
not affected. If a branch is prepared and no agent is connected, the drain fails after 3 s.

If --timeout expires, or this program is interrupted or loses its terminal, it terminates
COMMAND and its child processes, reopens the database, and fails. It also fails if COMMAND
does. It cannot terminate processes on another machine, under another user or in a new
session, such as those started through ssh, sudo or setsid. COMMAND cannot read from the
terminal.

If COMMAND replaces or restarts this server, or terminates the drain's session, add
--keep-closed. Once COMMAND has started, this server then stays closed even if COMMAND
fails or this program is killed. It reopens when it restarts, or when you rerun
'concordat database setup' with the original flags.

If COMMAND changes a schema in MariaDB, add --migration. COMMAND then has no time limit,
and can read a file or pipe on standard input. Even if COMMAND fails, the database reopens
only when the server has finished its DDL. If the server restarts or fails over, this
program terminates COMMAND and fails. If this program is killed, the database stays
closed until you run it again with --migration and without a command.`,
		Example: `  concordat database drain --admin-dsn 'root@unix(/run/mysqld/mysqld.sock)/shop'
  concordat database drain --admin-dsn 'root@unix(/run/mysqld/mysqld.sock)/shop' --migration -- ./migrate
  concordat database drain --admin-dsn 'postgres://blue/bank?sslmode=verify-full' --keep-closed -- ./switch-to-green`,
	}
	d := &databaseDrain{app: a}
	cmd.Flags().DurationVar(&d.timeout, "timeout", 30*time.Second, "total time limit for draining and, without --migration, the command; at most 1h")
	cmd.Flags().BoolVar(&d.keepClosed, "keep-closed", false, "leave this server closed afterwards, until it restarts or is set up again")
	cmd.Flags().BoolVar(&d.migration, "migration", false, "the command changes a schema in MariaDB: keep the database closed until the server has finished the DDL")

	cmd.Args = func(cmd *cobra.Command, args []string) error {
		d.command = args
		if d.timeout <= 0 || d.timeout > maxDrainTimeout {
			return fmt.Errorf("--timeout must be greater than 0 and at most 1h, got %s", d.timeout)
		}
		if d.migration && d.keepClosed {
			return errors.New("--migration reopens the database, so it cannot be combined with --keep-closed")
		}
		return commandAfterDash(cmd, args)
	}
	return asAdministrator(cmd, d.run)
}

// checkPrograms catches a mistyped command before the database is drained or closed.
func (d *databaseDrain) checkPrograms() error {
	if len(d.command) == 0 {
		return nil
	}
	for _, program := range []string{d.command[0], "sh"} { // RunInGroup needs a shell
		if err := checkProgram(program); err != nil {
			return err
		}
	}
	return nil
}

func (d *databaseDrain) run(ctx context.Context, admin schema.Admin) error {
	if err := d.checkPrograms(); err != nil {
		return err
	}

	// A terminal that dies sends SIGHUP. Without a terminal, as under ssh, the next output causes SIGPIPE.
	// Ctrl-Z would stop only this process, and the command would outlast the drain.
	interrupts := []os.Signal{syscall.SIGPIPE, syscall.SIGTSTP}
	if isUnderNohup := signal.Ignored(syscall.SIGHUP); !isUnderNohup {
		interrupts = append(interrupts, syscall.SIGHUP)
	}
	ctx, stop := signal.NotifyContext(ctx, interrupts...)
	defer stop()

	start := time.Now()
	elapsed := func() time.Duration { return time.Since(start).Round(time.Millisecond) }
	drain := schema.Drain{
		Timeout:      d.timeout,
		KeepClosed:   d.keepClosed,
		Migration:    d.migration,
		OnWait:       d.listUnder("New branches cannot begin now. Waiting for those that began earlier:"),
		OnWaitForDDL: d.listUnder("The database stays closed while these sessions may be running DDL. See SHOW FULL PROCESSLIST, and KILL any that you do not want to wait for:"),
		Task: func(running context.Context, drained schema.Drained) error {
			fmt.Fprint(d.stderr, line("Database %s (participant %s) is drained, after %s.", drained.Database, strings.Join(drained.Participants, ", "), elapsed()))
			return d.runCommand(ctx, running, drained.Participants)
		},
	}
	if err := drain.Run(ctx, admin); err != nil {
		return err
	}

	result := line("The database takes branches again, after %s.", elapsed())
	if d.keepClosed {
		result = line("Done after %s. This server stays closed, until it restarts or you repeat %s there.", elapsed(), schema.SetupCommand)
	}
	_, err := fmt.Fprint(d.stdout, result)
	return err
}

// listUnder returns a function that prints a list under the heading.
func (d *databaseDrain) listUnder(heading string) func(items []string) {
	return func(items []string) {
		list := line("%s", heading)
		for _, item := range items {
			list.line("- %s", item)
		}
		fmt.Fprint(d.stderr, list)
	}
}

// runCommand runs the operator's command, if there is one. It terminates that command and its child processes when the
// operator interrupts ctx, or when the drain ends the task's context.
func (d *databaseDrain) runCommand(ctx, task context.Context, participants []string) error {
	if len(d.command) == 0 {
		return nil
	}

	command := subprocess.Command{Args: d.command, Stdout: d.stdout, Stderr: d.stderr}
	if !d.keepClosed {
		reopened := slices.Concat(strings.Fields(d.env(config.ReopensVariable)), participants) // drains can be nested
		command.Env = []string{config.ReopensVariable + "=" + strings.Join(reopened, " ")}
	}
	if !d.migration {
		return command.RunInGroup(task, schema.StopTime/2)
	}

	fmt.Fprint(d.stderr, line("If this program is killed, the database stays closed, and 'concordat doctor' says how to reopen it."))
	command.Stdin = d.stdin
	command.Contain = true
	command.Kill = task // after a restart or failover, the database is already open
	err := command.RunInGroup(ctx, migrationStopTime)
	if errors.Is(err, subprocess.ErrEscaped) {
		return errors.Join(err, schema.ErrToolRunning)
	}
	return err
}

// checkNoDrainReopens fails within a drain that will reopen the participant's current server. If the cluster switched to
// another server meanwhile, applications could still make one-phase commits on the old one, and those commits would be lost.
func (a *app) checkNoDrainReopens(participant string) error {
	if slices.Contains(strings.Fields(a.env(config.ReopensVariable)), participant) {
		return errors.New("this command is running inside a drain that will reopen the current server of " + participant +
			": to replace that server, add --keep-closed to 'concordat database drain'")
	}
	return nil
}

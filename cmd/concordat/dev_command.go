package main

import (
	"context"
	"fmt"
	"os/exec"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/devdb"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/settle"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/subprocess"
)

// commandAfterDash accepts arguments only after --.
func commandAfterDash(cmd *cobra.Command, args []string) error {
	if len(args) > 0 && cmd.ArgsLenAtDash() != 0 {
		return fmt.Errorf("write -- before the command, so that its flags are not taken for ours: -- %s", args[0])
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

// runCommand runs the user's command with the variables of ready, and records its exit status. The node works until
// running ends, which an interrupt of ctx does not cause.
func (d *dev) runCommand(ctx, running context.Context, ready devReady) (err error) {
	command := subprocess.Command{
		Args: d.command, Stdin: d.stdin, Stdout: d.stdout, Stderr: d.stderr,
		Env: []string{nodesVariable + "=" + ready.Nodes, operatorVariable + "=" + ready.OperatorCredentials},
	}
	for name, value := range ready.Env {
		command.Env = append(command.Env, name+"="+value)
	}

	d.settle(ctx) // if the previous start was killed, its branches still hold locks
	if d.commandStatus, err = command.Run(ctx); err != nil {
		return prefixed("the command was not started", err)
	}
	d.settle(running)
	return nil
}

func (d *dev) settle(ctx context.Context) {
	if err := settle.All(ctx, d.operator, devdb.Participants(d.databases)); err != nil && ctx.Err() == nil {
		d.log.Warn("prepared branches may remain, and hold their locks; the next start with this data directory settles them", "data-dir", d.dir, "error", err)
	}
}

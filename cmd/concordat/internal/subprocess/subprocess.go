// Package subprocess runs a user's command. Run keeps it in the foreground, as a shell would, so that a debugger or a
// test runner can use the terminal. RunInGroup isolates it, so that it can be ended with all its children.
// RunAsJob does both, at the price of job control.
package subprocess

import (
	"context"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
)

// Command is a program with its environment.
type Command struct {
	Args           []string // the program and its arguments
	Env            []string // NAME=VALUE, in addition to the variables of this process
	Stdin          io.Reader
	Stdout, Stderr io.Writer

	// The remaining fields apply only to RunInGroup.

	// Contain forbids the command to leave processes running, even after a success.
	Contain bool
	// Kill, if set, is a second context. When it ends, the group gets SIGKILL at once, even during the grace period.
	Kill context.Context
}

// Run waits for the command and returns its exit status, which is 128+N if signal N has killed it. An error means that
// the command did not start. When ctx ends, Run asks the command to stop, and keeps waiting while it cleans up.
func (c Command) Run(ctx context.Context) (status int, _ error) {
	interrupts := make(chan os.Signal, 1)
	signal.Notify(interrupts, os.Interrupt)
	defer signal.Stop(interrupts)

	cmd := exec.CommandContext(ctx, c.Args[0], c.Args[1:]...)
	cmd.Env = append(os.Environ(), c.Env...)
	cmd.Stdin = c.Stdin
	cmd.Stdout = c.Stdout
	cmd.Stderr = c.Stderr
	cmd.Cancel = func() error {
		signal.Stop(interrupts) // waits for the delivery of the signal that has ended ctx
		switch {
		case len(interrupts) == 0:
			return cmd.Process.Signal(syscall.SIGTERM)
		case inForeground():
			return nil // Ctrl-C has reached the command too, and a second signal would cut its cleanup short
		}
		return cmd.Process.Signal(os.Interrupt)
	}

	if err := cmd.Run(); cmd.ProcessState == nil {
		return 0, err
	}
	return exitStatus(cmd), nil
}

func exitStatus(cmd *exec.Cmd) int {
	if wait := cmd.ProcessState.Sys().(syscall.WaitStatus); wait.Signaled() {
		return 128 + int(wait.Signal())
	}
	return cmd.ProcessState.ExitCode()
}

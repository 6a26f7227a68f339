package subprocess

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"syscall"
	"time"
)

// RunInGroup runs the command in its own process group, which gets no input if Stdin is a terminal. When ctx ends, the
// group gets SIGTERM, and SIGKILL after grace. It is also killed if the command fails, or if this process dies.
func (c Command) RunInGroup(ctx context.Context, grace time.Duration) error {
	group, err := newProcessGroup()
	if err != nil {
		return fmt.Errorf("the command was not started: %w", err)
	}
	defer group.disband()

	cmd := exec.CommandContext(ctx, c.Args[0], c.Args[1:]...)
	if !isTerminal(c.Stdin) {
		cmd.Stdin = c.Stdin
	}
	cmd.Stdout = c.Stdout
	cmd.Stderr = c.Stderr
	cmd.Env = append(os.Environ(), c.Env...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pgid: group.id()}
	cmd.Cancel = func() error { group.signal(cmd, syscall.SIGTERM); return nil }
	cmd.WaitDelay = grace

	if err := cmd.Start(); err != nil {
		return fmt.Errorf("the command was not started: %w", err)
	}
	group.follow(cmd)
	if err = cmd.Wait(); err == nil {
		if c.KillChildren {
			group.signal(cmd, syscall.SIGKILL)
		}
		return nil
	}

	// Whatever a failed command has left running must not act on a database that is open again.
	group.signal(cmd, syscall.SIGKILL)
	if ctx.Err() != nil {
		return fmt.Errorf("the command was terminated: %w", context.Cause(ctx))
	}
	return fmt.Errorf("the command failed: %w", err)
}

// processGroup is a process group that does not outlive this process, even if this one is killed. Its leader is a shell,
// which waits until a pipe from this process is closed, and then kills the group.
//
// Some programs, such as timeout(1), move to a group of their own, whose id is their pid. So that group is signalled too.
type processGroup struct {
	leader *exec.Cmd
	pipe   io.Writer // it stays open until disband
}

func newProcessGroup() (g processGroup, err error) {
	g.leader = exec.Command("sh", "-c", `trap '' TERM HUP INT QUIT; read -r member; read -r _; kill -s KILL -- "-$member"; kill -s KILL 0`)
	g.leader.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if g.pipe, err = g.leader.StdinPipe(); err != nil {
		return g, err
	}
	return g, g.leader.Start()
}

func (g processGroup) id() int { return g.leader.Process.Pid }

// follow tells the leader the pid of the member that was started in the group.
func (g processGroup) follow(member *exec.Cmd) {
	fmt.Fprintln(g.pipe, member.Process.Pid) // it fails only if the member has killed its whole group
}

// signal reports whether any process has received the signal.
func (g processGroup) signal(member *exec.Cmd, signal syscall.Signal) (received bool) {
	for _, id := range []int{member.Process.Pid, g.id()} {
		if syscall.Kill(-id, signal) == nil { // the first group usually does not exist
			received = true
		}
	}
	return received
}

// disband ends only the leader, so that a command may leave processes running on purpose.
func (g processGroup) disband() {
	_ = g.leader.Process.Kill()
	_ = g.leader.Wait() // it reports that signal
}

package subprocess

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// ErrEscaped means that a command with Contain has left a process that could not be killed.
var ErrEscaped = errors.New("a process that the command started is still running outside its process group")

// RunInGroup runs the command in its own process group, which gets no input if Stdin is a terminal. When ctx ends, the
// group gets SIGTERM, and SIGKILL after grace. It is also killed if the command fails, or if this process dies.
func (c Command) RunInGroup(ctx context.Context, grace time.Duration) error {
	group, err := newProcessGroup()
	if err != nil {
		return fmt.Errorf("the command was not started: %w", err)
	}
	defer group.disband()

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		if group.stopsForTerminal() {
			cancel(errors.New("it cannot prompt on the terminal: pass its input in a file, an option or the environment"))
		}
	}()

	cmd := exec.CommandContext(ctx, c.Args[0], c.Args[1:]...)
	if !isTerminal(c.Stdin) {
		cmd.Stdin = c.Stdin
	}
	cmd.Stdout = c.Stdout
	cmd.Stderr = c.Stderr
	cmd.Env = append(os.Environ(), c.Env...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pgid: group.id()}
	cmd.Cancel = func() error {
		group.signal(cmd, syscall.SIGTERM)
		return nil
	}
	cmd.WaitDelay = grace

	descendants, err := startTracked(cmd)
	if err != nil {
		return fmt.Errorf("the command was not started: %w", err)
	}
	defer descendants.Close()
	group.follow(cmd)

	kill := cmp.Or(c.Kill, context.Background())
	defer context.AfterFunc(kill, func() { group.signal(cmd, syscall.SIGKILL) })()

	switch err = cmd.Wait(); {
	case err != nil && kill.Err() != nil:
		err = fmt.Errorf("the command was killed: %w", context.Cause(kill))
	case err != nil && ctx.Err() != nil:
		err = fmt.Errorf("the command was terminated: %w", context.Cause(ctx))
	case err != nil:
		err = fmt.Errorf("the command failed: %w", err)
	case !c.Contain:
		return nil
	case !descendants.endSoon():
		err = errors.New("the command exited before its background processes: make it wait for them")
	}

	// Whatever the command has left running must not act on a database that is open again.
	group.signal(cmd, syscall.SIGKILL)
	if c.Contain && !descendants.endSoon() {
		return errors.Join(err, ErrEscaped)
	}
	return err
}

// descendants is a pipe whose write end is inherited by all of a command's processes, in whichever group they run.
// It misses those that close their inherited files, as daemons do.
type descendants struct{ *os.File }

func startTracked(cmd *exec.Cmd) (descendants, error) {
	r, w, err := os.Pipe()
	if err != nil {
		return descendants{}, err
	}
	defer w.Close()

	// A duplicate stays open across exec. ExtraFiles would use descriptor 3, which a script or a nested drain would replace.
	inherited, err := unix.FcntlInt(w.Fd(), unix.F_DUPFD, 100)
	if err == nil {
		defer unix.Close(inherited)
		err = cmd.Start()
	}
	if err != nil {
		return descendants{}, errors.Join(err, r.Close())
	}
	return descendants{r}, nil
}

func (d descendants) endSoon() bool {
	_ = d.SetReadDeadline(time.Now().Add(signalDelay)) // pipes support deadlines
	_, err := io.Copy(io.Discard, d.File)
	return err == nil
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

// stopsForTerminal waits until the leader ends or stops. The whole group stops if a member tries to use the terminal.
func (g processGroup) stopsForTerminal() bool {
	for {
		var status syscall.WaitStatus
		if _, err := syscall.Wait4(g.id(), &status, syscall.WUNTRACED, nil); err != syscall.EINTR {
			return status.StopSignal() == syscall.SIGTTIN || status.StopSignal() == syscall.SIGTTOU
		}
	}
}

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

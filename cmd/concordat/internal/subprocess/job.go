package subprocess

import (
	"context"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
	"time"
)

const (
	// signalDelay bounds the wait for a signal that should take effect at once.
	signalDelay  = time.Second
	pollInterval = 10 * time.Millisecond
)

// RunAsJob is like Run, but leaves no process behind. The command runs in its own process group, like a job of a shell.
// When the command has ended, the rest of the group gets SIGTERM, and SIGKILL after grace. The group is also killed if
// this process dies while the command runs, and at the second Ctrl-C.
func (c Command) RunAsJob(ctx context.Context, grace time.Duration) (status int, _ error) {
	interrupts := make(chan os.Signal, 1)
	signal.Notify(interrupts, os.Interrupt)
	defer signal.Stop(interrupts)

	group, err := newProcessGroup()
	if err != nil {
		return 0, err
	}
	cmd := exec.CommandContext(ctx, c.Args[0], c.Args[1:]...)
	cmd.Env = append(os.Environ(), c.Env...)
	cmd.Stdin = c.Stdin
	cmd.Stdout = c.Stdout
	cmd.Stderr = c.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pgid: group.id()}

	// In a pipeline, a pager may need the terminal. The command then gets the terminal only once it tries to use it.
	j := &job{group: group, cmd: cmd, wantsTerminal: isTerminal(c.Stdin) && isTerminal(c.Stdout)}
	cmd.Cancel = func() error {
		signal.Stop(interrupts) // waits for the delivery of the signal that has ended ctx
		if len(interrupts) > 0 {
			j.signal(syscall.SIGINT)
		} else {
			j.signal(syscall.SIGTERM)
		}
		return nil
	}

	started := make(chan struct{})
	stopWatching, err := group.watchInterrupts(func() {
		<-started
		j.handleInterrupt(ctx)
	})
	if err != nil {
		group.disband()
		return 0, err
	}

	j.lendTerminal()
	err = cmd.Start()
	close(started)
	signal.Ignore(syscall.SIGTTOU) // lets this process use the terminal from the background; the command must not inherit that
	if err != nil {
		stopWatching()
		group.disband()
		j.reclaimTerminal()
		return 0, err
	}
	j.wait(stopWatching)
	j.endRemainingProcesses(grace)
	j.reclaimTerminal()

	// Ctrl-C has reached only the job, but must also stop the script that has started this process.
	if j.interrupted && ctx.Err() == nil {
		_ = syscall.Kill(0, syscall.SIGINT)
	}
	return exitStatus(cmd), nil
}

// job is a command in a process group. Only the terminal's foreground group may read from it and receives its signals.
type job struct {
	group                      processGroup
	cmd                        *exec.Cmd
	wantsTerminal, hasTerminal bool
	interrupted                bool // the group has received SIGINT while it had the terminal
}

// handleInterrupt passes the first Ctrl-C on to a command that has left the group, as timeout(1) does. The second
// Ctrl-C kills the job.
func (j *job) handleInterrupt(ctx context.Context) {
	if j.cmd.Process == nil || foregroundGroup() != j.group.id() {
		return
	}

	switch ownGroup := -j.cmd.Process.Pid; {
	case j.interrupted:
		j.signal(syscall.SIGKILL)
	case ctx.Err() == nil: // otherwise this process has signalled both groups
		_ = syscall.Kill(ownGroup, syscall.SIGINT) // that group usually does not exist
		_ = syscall.Kill(ownGroup, syscall.SIGCONT)
	}
	j.interrupted = true
}

// wait returns when the command has ended, and the group's leader is gone. The terminal stops a whole group at a time,
// so watching the leader reveals when the job has stopped.
func (j *job) wait(stopWatching func()) {
	j.group.follow(j.cmd)

	leaderEnded := make(chan struct{})
	go func() {
		defer close(leaderEnded)
		for {
			var status syscall.WaitStatus
			switch _, err := syscall.Wait4(j.group.id(), &status, syscall.WUNTRACED, nil); {
			case err == syscall.EINTR:
			case err != nil || status.Exited() || status.Signaled():
				return
			case status.Stopped() && status.StopSignal() != syscall.SIGSTOP:
				j.handleStop(status.StopSignal())
			}
		}
	}()

	_ = j.cmd.Wait() // ProcessState has the result
	stopWatching()
	j.group.disband()
	<-leaderEnded
}

// handleStop continues a job that has stopped because it needs the terminal. After Ctrl-Z, or if this process is in the
// background itself, it first passes the stop on to the user's shell.
func (j *job) handleStop(cause syscall.Signal) {
	needsTerminal := cause != syscall.SIGTSTP
	j.wantsTerminal = j.wantsTerminal || needsTerminal
	if !needsTerminal || !inForeground() {
		suspend()
	}

	j.lendTerminal()
	j.group.signal(j.cmd, syscall.SIGCONT)
}

// suspend stops the group of this process until the shell continues it.
func suspend() {
	continued := make(chan os.Signal, 1)
	signal.Notify(continued, syscall.SIGCONT)
	defer signal.Stop(continued)

	_ = syscall.Kill(0, syscall.SIGTSTP)
	select {
	case <-continued:
	case <-time.After(signalDelay): // the kernel discards SIGTSTP if no shell could continue the group
	}
}

// signal also reaches the processes that are stopped.
func (j *job) signal(signal syscall.Signal) {
	j.group.signal(j.cmd, signal)
	j.group.signal(j.cmd, syscall.SIGCONT)
}

func (j *job) endRemainingProcesses(grace time.Duration) {
	j.signal(syscall.SIGTERM)
	if !j.endsWithin(grace) {
		j.signal(syscall.SIGKILL)
		j.endsWithin(signalDelay) // a zombie stays in its group, and some containers never reap one
	}
}

func (j *job) endsWithin(limit time.Duration) bool {
	for start := time.Now(); j.group.signal(j.cmd, 0); time.Sleep(pollInterval) {
		if time.Since(start) > limit {
			return false
		}
	}
	return true
}

func (j *job) lendTerminal() {
	if j.wantsTerminal && inForeground() {
		setForegroundGroup(j.group.id())
	}
	j.hasTerminal = foregroundGroup() == j.group.id()
}

func (j *job) reclaimTerminal() {
	if j.hasTerminal {
		setForegroundGroup(syscall.Getpgrp())
	}
}

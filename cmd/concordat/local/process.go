package local

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/rpc/retry"
)

// ExitWithEnv is the environment variable that holds the descriptor of the pipe read by ExitWithParent.
const ExitWithEnv = "CONCORDAT_EXIT_WITH_FD"

// quitTimeout is how long a child has to dump its goroutines after SIGQUIT.
const quitTimeout = 5 * time.Second

// Process is a child process that can be stopped and restarted with the same arguments.
type Process struct {
	Name string
	// Log is the path of the file that collects stdout and stderr of all runs.
	Log string
	// Configure, if set, changes the command before each start.
	Configure func(*exec.Cmd)

	binary string
	args   []string
	env    []string

	starting sync.Mutex
	latest   atomic.Pointer[run]
}

// run is one execution of a Process.
type run struct {
	cmd          *exec.Cmd // nil before the first run
	running      atomic.Bool
	exitExpected atomic.Bool // Kill or Stop has been called
	exit         sync.WaitGroup
	err          error // result of cmd.Wait
}

// NewProcess returns a Process that logs to a file in dir. It does not start the process.
func NewProcess(name, binary, dir string, args, env []string) *Process {
	p := &Process{Name: name, Log: filepath.Join(dir, name+".log"), binary: binary, args: args, env: env}
	p.latest.Store(&run{})
	return p
}

// Args returns the command-line arguments.
func (p *Process) Args() []string { return p.args }

// Start starts the child. It returns an error if the child is already running.
func (p *Process) Start() error { return p.StartWith() }

// StartWith is like Start, with additional environment variables for this run.
func (p *Process) StartWith(env ...string) error {
	p.starting.Lock()
	defer p.starting.Unlock()
	if p.Running() {
		return fmt.Errorf("%s is already running", p.Name)
	}
	out, err := os.OpenFile(p.Log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer out.Close()
	theirs, ours, err := os.Pipe()
	if err != nil {
		return err
	}
	defer theirs.Close()
	cmd := exec.Command(p.binary, p.args...)
	cmd.Stdout, cmd.Stderr = out, out
	cmd.ExtraFiles = []*os.File{theirs} // descriptor 3
	cmd.Env = slices.Concat(os.Environ(), p.env, env, []string{ExitWithEnv + "=3"})
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // only the parent receives Ctrl-C
	if p.Configure != nil {
		p.Configure(cmd)
	}
	if err := cmd.Start(); err != nil {
		_ = ours.Close()
		return fmt.Errorf("start %s: %w", p.Name, err)
	}
	r := &run{cmd: cmd}
	r.running.Store(true)
	r.exit.Go(func() {
		r.err = cmd.Wait()
		_ = ours.Close()
		r.running.Store(false)
	})
	p.latest.Store(r)
	return nil
}

// Crashed returns an error with the exit status and the end of the log if the child exited unexpectedly.
func (p *Process) Crashed() error {
	r := p.latest.Load()
	if r.cmd == nil || r.running.Load() || r.exitExpected.Load() {
		return nil
	}
	return fmt.Errorf("%s exited: %s\n%s", p.Name, r.cmd.ProcessState, p.Tail(2000))
}

// Tail returns the last n bytes of the log, or the text of the error if the log cannot be read.
func (p *Process) Tail(n int) string {
	text, err := os.ReadFile(p.Log)
	if err != nil {
		return err.Error()
	}
	return string(text[max(0, len(text)-n):])
}

// Running reports whether the child is running or paused.
func (p *Process) Running() bool { return p.latest.Load().running.Load() }

// PID returns the process id of the latest run, or 0 before the first.
func (p *Process) PID() int {
	if cmd := p.latest.Load().cmd; cmd != nil {
		return cmd.Process.Pid
	}
	return 0
}

// Signal sends sig to the child. It returns an error if the child is not running.
func (p *Process) Signal(sig syscall.Signal) error { return p.signal(sig, false) }

func (p *Process) signal(sig syscall.Signal, terminates bool) error {
	r := p.latest.Load()
	if !r.running.Load() {
		return fmt.Errorf("%s is not running", p.Name)
	}
	r.exitExpected.CompareAndSwap(false, terminates)
	return r.cmd.Process.Signal(sig)
}

// Kill sends SIGKILL and waits for the child to exit.
func (p *Process) Kill() error {
	if err := p.signal(syscall.SIGKILL, true); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	p.latest.Load().exit.Wait()
	return nil
}

// Pause stops the child (SIGSTOP) and returns when all of its threads have stopped.
func (p *Process) Pause() error {
	if err := p.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if Poll(ctx, func() bool { return !p.Running() || Stopped(p.PID()) }) != nil {
		return fmt.Errorf("%s has not stopped a minute after SIGSTOP", p.Name)
	}
	return nil
}

// Stopped reports whether /proc shows no running thread of a process: it is paused or has exited.
func Stopped(pid int) bool {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid))
	return !slices.ContainsFunc(threads, func(path string) bool {
		stat, err := os.ReadFile(path)
		_, state, ok := strings.Cut(string(stat[bytes.LastIndexByte(stat, ')')+1:]), " ") // pid (name) state …
		return err == nil && ok && !strings.ContainsAny(state[:1], "TtZX")
	})
}

// Resume continues a paused child (SIGCONT).
func (p *Process) Resume() error { return p.Signal(syscall.SIGCONT) }

// Stop sends SIGTERM and kills the child if it has not exited after grace. It returns nil if the child exits
// cleanly or was not running.
func (p *Process) Stop(grace time.Duration) error {
	_ = p.Resume() // a paused process cannot handle SIGTERM
	if err := p.signal(syscall.SIGTERM, true); err != nil {
		return nil // it is not running
	}
	quit := time.AfterFunc(grace, func() { _ = p.Signal(syscall.SIGQUIT) }) // a Go program dumps its goroutines and exits
	defer time.AfterFunc(grace+quitTimeout, func() { _ = p.Kill() }).Stop()
	r := p.latest.Load()
	r.exit.Wait()
	if !quit.Stop() {
		return fmt.Errorf("%s did not exit within %s and was killed; see its log for a goroutine dump", p.Name, grace)
	}
	if r.cmd.ProcessState.Sys().(syscall.WaitStatus).Signal() == syscall.SIGTERM {
		return nil // it had not installed its signal handler yet
	}
	return r.err
}

// Wait waits for the latest run to exit and returns the result of exec.Cmd.Wait.
func (p *Process) Wait() error {
	r := p.latest.Load()
	r.exit.Wait()
	return r.err
}

// ExitWithParent makes this process exit when its parent exits or is killed. It does nothing unless
// the process was started by this package.
func ExitWithParent() {
	fd, err := strconv.Atoi(os.Getenv(ExitWithEnv))
	if err != nil {
		return
	}
	_ = os.Unsetenv(ExitWithEnv) // our own children must not inherit it
	pipe := os.NewFile(uintptr(fd), "parent")
	go func() {
		_, _ = pipe.Read(make([]byte, 1)) // returns when the parent's end is closed
		os.Exit(1)
	}()
}

// Poll calls done until it returns true. If ctx ends first, it returns the cause. It pauses for a tenth of the
// time waited so far, between 2 and 50 ms, so that a long wait uses little processor time.
func Poll(ctx context.Context, done func() bool) error {
	for began := time.Now(); !done(); {
		if err := retry.Sleep(ctx, min(max(time.Since(began)/10, 2*time.Millisecond), 50*time.Millisecond)); err != nil {
			return err
		}
	}
	return nil
}

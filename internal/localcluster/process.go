package localcluster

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
	"syscall"
	"time"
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

	mu           sync.Mutex // guards what follows
	latest       *run
	exitExpected bool // Kill or Stop ended the latest run
}

// run is one execution of a Process.
type run struct {
	cmd    *exec.Cmd // nil before the first run
	exited chan struct{}
	err    error // result of cmd.Wait
}

func (r *run) running() bool {
	select {
	case <-r.exited:
		return false
	default:
		return true
	}
}

// NewProcess returns a Process that logs to a file in dir. It does not start the process.
func NewProcess(name, binary, dir string, args, env []string) *Process {
	none := &run{exited: make(chan struct{})}
	close(none.exited)
	return &Process{Name: name, Log: filepath.Join(dir, name+".log"), binary: binary, args: args, env: env, latest: none, exitExpected: true}
}

// Args returns the command-line arguments.
func (p *Process) Args() []string { return p.args }

// Start starts the child. It returns an error if the child is already running.
func (p *Process) Start() error { return p.StartWith() }

// StartWith is like Start, with additional environment variables for this run.
func (p *Process) StartWith(env ...string) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.latest.running() {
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
	cmd.Stdout = out
	cmd.Stderr = out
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
	r := &run{cmd: cmd, exited: make(chan struct{})}
	p.latest = r
	p.exitExpected = false
	go func() {
		defer close(r.exited)
		r.err = cmd.Wait()
		_ = ours.Close()
	}()
	return nil
}

func (p *Process) run() *run {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.latest
}

// Crashed returns an error with the exit status and the end of the log if the child exited unexpectedly.
func (p *Process) Crashed() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.latest.running() || p.exitExpected {
		return nil
	}
	return fmt.Errorf("%s exited: %s\n%s", p.Name, p.latest.cmd.ProcessState, p.Tail(2000))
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
func (p *Process) Running() bool { return p.run().running() }

// PID returns the process id of the latest run, or 0 before the first.
func (p *Process) PID() int {
	if cmd := p.run().cmd; cmd != nil {
		return cmd.Process.Pid
	}
	return 0
}

// Signal sends sig to the child. It returns an error if the child is not running.
func (p *Process) Signal(sig syscall.Signal) error {
	_, err := p.signal(sig, false)
	return err
}

// signal sends sig to the latest run and returns that run.
func (p *Process) signal(sig syscall.Signal, terminates bool) (*run, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.latest.running() {
		return nil, fmt.Errorf("%s is not running", p.Name)
	}
	p.exitExpected = p.exitExpected || terminates
	return p.latest, p.latest.cmd.Process.Signal(sig)
}

// Kill sends SIGKILL and waits for the child to exit.
func (p *Process) Kill() error {
	r, err := p.signal(syscall.SIGKILL, true)
	if err != nil && !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	<-r.exited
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
	r, err := p.signal(syscall.SIGTERM, true)
	if err != nil {
		return nil // it is not running
	}
	select {
	case <-r.exited:
	case <-time.After(grace):
		_ = p.Signal(syscall.SIGQUIT) // a Go program dumps its goroutines and exits
		select {
		case <-r.exited:
		case <-time.After(quitTimeout):
			_ = p.Kill()
		}
		return fmt.Errorf("%s did not exit within %s and was killed; see its log for a goroutine dump", p.Name, grace)
	}
	if r.cmd.ProcessState.Sys().(syscall.WaitStatus).Signal() == syscall.SIGTERM {
		return nil // it had not installed its signal handler yet
	}
	return r.err
}

// Wait waits for the latest run to exit and returns the result of exec.Cmd.Wait.
func (p *Process) Wait() error {
	r := p.run()
	<-r.exited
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

//go:build linux

package sandbox

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// Trace is an strace process that injects faults into a child's system calls.
type Trace struct {
	cmd  *exec.Cmd
	done chan struct{}
	out  string
}

// Injections for TraceSyncs. strace counts syncs per thread.
const (
	FailNthSync = "error=EIO:when=%d"
	KillNthSync = "signal=SIGKILL:when=%d"
	// SkipSyncs makes every sync succeed without doing anything.
	SkipSyncs = "retval=0"
)

const attachWait = 5 * time.Second

// TraceSyncs attaches strace to a running process and writes the trace to the file out.
func TraceSyncs(pid int, injection, out string) (*Trace, error) {
	t := &Trace{done: make(chan struct{}), out: out}
	t.cmd = exec.Command("strace", "-f", "-q", "-p", strconv.Itoa(pid), "-o", out,
		"-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:"+injection)
	t.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if err := t.cmd.Start(); err != nil {
		return nil, err
	}
	go func() {
		defer close(t.done)
		_ = t.cmd.Wait() // strace exits with the child or on Detach
	}()
	deadline := time.Now().Add(attachWait)
	for !t.attached(pid) {
		select {
		case <-t.done:
			return nil, fmt.Errorf("strace cannot attach to process %d: %s", pid, t.cmd.ProcessState)
		default:
		}
		if time.Now().After(deadline) {
			t.Detach()
			return nil, fmt.Errorf("strace cannot attach to process %d", pid)
		}
		time.Sleep(2 * time.Millisecond)
	}
	return t, nil
}

// attached reports whether all threads are traced or the child has exited, possibly due to the injection.
func (t *Trace) attached(pid int) bool {
	threads, err := os.ReadDir(fmt.Sprintf("/proc/%d/task", pid))
	if err != nil {
		return errors.Is(err, os.ErrNotExist)
	}
	for _, thread := range threads {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%s/status", pid, thread.Name()))
		if err == nil && strings.Contains(string(status), "TracerPid:\t0\n") {
			return false
		}
	}
	return true
}

// Detach stops tracing.
func (t *Trace) Detach() {
	_ = t.cmd.Process.Signal(syscall.SIGTERM) // strace may have exited already
	<-t.done
}

// Injected returns the number of calls into which a fault was injected.
func (t *Trace) Injected() (int, error) {
	text, err := os.ReadFile(t.out)
	return strings.Count(string(text), "(INJECTED)"), err
}

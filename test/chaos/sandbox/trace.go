//go:build linux

package sandbox

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

// Trace is an strace process that injects faults into a child's system calls.
type Trace struct{ strace *localcluster.Process }

// Injections for TraceSyncs. strace counts syncs per thread.
const (
	FailNthSync = "error=EIO:when=%d"
	KillNthSync = "signal=SIGKILL:when=%d"
	// DelaySyncs takes microseconds.
	DelaySyncs = "delay_enter=%d"
	// SkipSyncs makes every sync succeed without doing anything.
	SkipSyncs = "retval=0"
)

// TraceSyncs attaches strace to a running child. The trace goes into a file beside the child's log.
func TraceSyncs(child *localcluster.Process, injection string) (*Trace, error) {
	pid := child.PID()
	args := []string{"-f", "-q", "-p", strconv.Itoa(pid), "-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:" + injection}
	strace := localcluster.NewProcess(fmt.Sprint(child.Name, ".", pid, ".strace"), "strace", filepath.Dir(child.Log), args, nil)
	if err := strace.Start(); err != nil {
		return nil, err
	}
	_ = localcluster.Poll(context.Background(), func() bool { return !strace.Running() || attached(pid) })
	if !strace.Running() && !localcluster.Stopped(pid) { // the injection may already have killed the child
		return nil, fmt.Errorf("strace cannot attach to %s: %s", child.Name, strace.Tail(1000))
	}
	return &Trace{strace}, nil
}

// attached reports whether all threads are traced or the child has exited, possibly due to the injection.
func attached(pid int) bool {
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

// Detach stops tracing, and returns the number of calls into which a fault was injected.
func (t *Trace) Detach() (injected int) {
	_ = t.strace.Stop(time.Minute) // it may have exited with the child
	return strings.Count(t.strace.Tail(math.MaxInt), "(INJECTED)")
}

//go:build soak

package shapes

// This file reads the CPU time and the memory of other processes. It needs Linux.

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// cpuClocks has the CPU time of processes, including that of threads that have ended.
type cpuClocks map[int]time.Duration

func readClocks(pids ...int) cpuClocks {
	clocks := cpuClocks{}
	for _, pid := range pids {
		var now unix.Timespec
		if unix.ClockGettime(int32(^pid<<3|2), &now) == nil { // the id that clock_getcpuclockid(3) returns; the process may be gone
			clocks[pid] = time.Duration(now.Nano())
		}
	}
	return clocks
}

// since returns the milliseconds that the processes have used since an earlier reading.
func (c cpuClocks) since(earlier cpuClocks) (milliseconds float64) {
	for pid, now := range c {
		milliseconds += (now - earlier[pid]).Seconds() * 1000
	}
	return milliseconds
}

// compilerThreads returns the directories of a JVM's compiler threads.
func compilerThreads(t *testing.T, pid int) (dirs []string) {
	names, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/comm", pid))
	must(t, err)
	for _, file := range names {
		if name, _ := os.ReadFile(file); strings.Contains(string(name), "CompilerThre") { // the thread may be gone
			dirs = append(dirs, filepath.Dir(file))
		}
	}
	return dirs
}

// threadTime returns the milliseconds of CPU time that the threads have used.
func threadTime(t *testing.T, dirs []string) (milliseconds float64) {
	for _, dir := range dirs {
		text, err := os.ReadFile(filepath.Join(dir, "schedstat"))
		must(t, err)
		var nanoseconds float64
		_, err = fmt.Sscan(string(text), &nanoseconds)
		must(t, err)
		milliseconds += nanoseconds / 1e6
	}
	return milliseconds
}

// watchMemory returns a function that tells how many MB the peak of a process's resident memory has risen since this call.
func watchMemory(t *testing.T, pid int) func() float64 {
	peak := func() (kB float64) {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		must(t, err)
		_, rest, _ := strings.Cut(string(status), "VmHWM:")
		_, err = fmt.Sscan(rest, &kB)
		must(t, err)
		return kB
	}

	const resetPeak = "5"
	must(t, os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte(resetPeak), 0))
	before := peak()
	return func() float64 { return max(0, peak()-before) * 1024 / 1e6 }
}

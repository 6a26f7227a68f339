package daemon

import (
	"runtime"
	"syscall"
	"time"
)

// Timer slack is how late Linux may wake a thread that sleeps.
const defaultTimerSlack, nodeTimerSlack = 50 * time.Microsecond, 500 * time.Microsecond

// RelaxTimers raises the timer slack of this process, unless the operator has set one. While any thread runs or syncs,
// the Go runtime's monitor thread wakes every 20 µs plus the slack, which costs a node much CPU time (ADR 0059).
func RelaxTimers() {
	slack, _, _ := syscall.RawSyscall(syscall.SYS_PRCTL, syscall.PR_GET_TIMERSLACK, 0, 0)
	// With one processor, all goroutines wait for the monitor thread at each sync.
	if slack == uintptr(defaultTimerSlack) && runtime.GOMAXPROCS(0) > 1 {
		// New threads inherit the value. The call fails in a build with cgo, and the default stays.
		_, _, _ = syscall.AllThreadsSyscall(syscall.SYS_PRCTL, syscall.PR_SET_TIMERSLACK, uintptr(nodeTimerSlack), 0)
	}
}

package failpoint

import (
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
)

// target is the armed point and the number of hits left until it triggers.
type target struct {
	name string
	left atomic.Int64
	// If hold is not nil, the triggering goroutine waits until it is closed instead of killing the process.
	hold chan struct{}
}

var (
	armed  atomic.Pointer[target]
	dir    = os.Getenv(DirVariable)
	hitLog = openLog(os.Getenv(LogVariable))
)

func init() {
	arm(os.Getenv(Variable))
	if dir == "" {
		return
	}
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGUSR2)
	go func() {
		for range signals {
			if text, err := os.ReadFile(file("arm")); err == nil {
				arm(strings.TrimSpace(string(text)))
				_ = os.Remove(file("arm")) // acknowledges the setting
			}
		}
	}()
}

func file(what string) string { return filepath.Join(dir, fmt.Sprintf("%d.%s", os.Getpid(), what)) }

// arm applies a setting of the form [hold ]NAME[:N]. An empty setting disarms.
func arm(s string) {
	s, holds := strings.CutPrefix(s, "hold ")
	name, count, counted := strings.Cut(s, ":")
	n := 1
	if counted {
		var err error
		if n, err = strconv.Atoi(count); err != nil || n < 1 {
			panic(fmt.Sprintf("%s=%q: want NAME or NAME:N with N >= 1", Variable, s))
		}
	}
	var t *target
	if name != "" {
		t = &target{name: name}
		t.left.Store(int64(n))
		if holds {
			t.hold = make(chan struct{})
		}
	}
	switch old := armed.Swap(t); {
	case old == nil:
	case old.hold != nil:
		close(old.hold)
	case old.left.Add(never) <= never: // the old point has triggered: wait for the kill without acknowledging
		select {}
	}
}

// never is a hit count that is never reached.
const never = 1 << 40

func openLog(path string) *os.File {
	if path == "" {
		return nil
	}
	f, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		panic(err)
	}
	return f
}

// Hit marks a crash point. If the point triggers, Hit kills the process or blocks.
func Hit(name string) {
	if hitLog != nil {
		logHit(name)
	}
	if t := armed.Load(); t != nil && t.name == name && t.left.Add(-1) == 0 {
		if t.hold == nil {
			die(name)
		}
		writeMarker("held", name)
		<-t.hold
	}
}

func logHit(name string) {
	if strings.HasSuffix(name, ".before") {
		runtime.LockOSThread()
	}
	_, _ = syscall.Write(int(hitLog.Fd()), []byte(name+"\n"))
	if strings.HasSuffix(name, ".after") {
		runtime.UnlockOSThread() // a no-op if another goroutine hit the "before" point
	}
}

func die(name string) {
	writeMarker("died", name)
	_ = syscall.Kill(syscall.Getpid(), syscall.SIGKILL)
	select {} // wait for the signal
}

// writeMarker writes the point's name to PID.what in the control directory.
func writeMarker(what, name string) {
	if dir != "" {
		_ = os.WriteFile(file(what), []byte(name), 0o600)
	}
}

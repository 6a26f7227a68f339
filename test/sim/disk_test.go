package sim

import (
	"context"
	"errors"
	"math/rand/v2"
	"strings"
	"syscall"
	"time"
)

// errCrashed is returned by every disk operation of a crashed process.
var errCrashed = errors.New("process has crashed")

// disk injects latency and errors into one process's writes to real files. A completed write survives a crash. A
// write in flight at the crash is randomly applied or dropped as a whole, as bbolt guarantees for a power loss.
type disk struct {
	alive context.Context // done at the crash
	kill  func()

	guard          // of the fields below
	random         *rand.Rand
	latency        time.Duration // maximum latency of a write
	slow           time.Duration // additional latency during a slow-disk fault
	stall          time.Duration // added to every write
	fail           error         // if set, the next write returns this error
	pausedUntil    time.Time
	slowed, failed bool // these faults had an effect
}

func newDisk(random *rand.Rand, latency time.Duration) *disk {
	d := &disk{random: random, latency: latency}
	d.alive, d.kill = context.WithCancel(context.Background())
	return d
}

// around implements cluster.Config.Disk.
func (d *disk) around(_, operation string, call func() error) error {
	switch {
	case !strings.HasPrefix(operation, "read"):
		return d.write(call)
	case d.alive.Err() != nil:
		return errCrashed
	}
	return call()
}

// write runs call subject to the current faults.
func (d *disk) write(call func() error) error {
	d.mu.Lock()
	pause := time.Until(d.pausedUntil)
	wait := upTo(d.random, d.latency+d.slow+1) + d.stall
	err := d.fail
	applied := d.random.IntN(2) == 0 // although the write fails
	d.fail = nil
	d.slowed = d.slowed || d.slow > 0
	d.failed = d.failed || err != nil
	d.mu.Unlock()
	if pause > 0 && sleep(d.alive, pause) != nil {
		return errCrashed
	}
	if sleep(d.alive, wait) != nil || d.alive.Err() != nil {
		err = errCrashed
	}
	if err == nil {
		return call()
	}
	if applied && !errors.Is(err, syscall.ENOSPC) {
		_ = call()
	}
	return err
}

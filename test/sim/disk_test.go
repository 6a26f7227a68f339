package sim

import (
	"errors"
	"math/rand/v2"
	"strings"
	"sync"
	"syscall"
	"time"
)

// errCrashed is returned by every disk operation of a crashed process.
var errCrashed = errors.New("process has crashed")

// disk injects latency and errors into one process's writes to real files. A completed write survives a crash. A
// write in flight at the crash is randomly applied or dropped as a whole, as bbolt guarantees for a power loss.
type disk struct {
	dead chan struct{} // closed at the crash
	kill func()        // closes dead

	mu      sync.Mutex // guards the fields below
	random  *rand.Rand
	latency time.Duration // maximum latency of a write
	slow    time.Duration // additional latency during a slow-disk fault
	fail    error         // if set, the next write returns this error
	frozen  chan struct{} // closed when the pause ends; nil if not paused
	slowed  int
	failed  int
}

func newDisk(random *rand.Rand, latency time.Duration) *disk {
	dead := make(chan struct{})
	return &disk{random: random, latency: latency, dead: dead, kill: sync.OnceFunc(func() { close(dead) })}
}

// around implements cluster.Config.Disk.
func (d *disk) around(_, operation string, call func() error) error {
	if !strings.HasPrefix(operation, "read") {
		return d.write(call)
	}
	select {
	case <-d.dead:
		return errCrashed
	default:
		return call()
	}
}

// write runs call subject to the current faults.
func (d *disk) write(call func() error) error {
	d.mu.Lock()
	frozen, done, err := d.frozen, d.random.IntN(2) == 0, d.fail
	wait := time.Duration(d.random.Int64N(int64(d.latency + d.slow + 1)))
	if d.slow > 0 {
		d.slowed++
	}
	if err != nil {
		d.fail = nil
		d.failed++
	}
	d.mu.Unlock()
	if frozen != nil {
		select {
		case <-frozen:
		case <-d.dead:
			return errCrashed
		}
	}
	t := time.NewTimer(wait)
	defer t.Stop()
	select {
	case <-t.C:
	case <-d.dead: // crashed during the write
		if done {
			_ = call()
		}
		return errCrashed
	}
	select {
	case <-d.dead:
		return errCrashed
	default:
	}
	if err != nil {
		if done && !errors.Is(err, syscall.ENOSPC) { // a failed write may still reach the disk
			_ = call()
		}
		return err
	}
	return call()
}

func (d *disk) withLock(f func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	f()
}

func (d *disk) freeze() { d.withLock(func() { d.frozen = make(chan struct{}) }) }

func (d *disk) thaw() {
	d.withLock(func() {
		close(d.frozen)
		d.frozen = nil
	})
}

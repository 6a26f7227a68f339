package logstore

import (
	"errors"
	"fmt"
	"runtime/debug"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
)

// Watchdog runs a node's file operations and exits the process if one fails (P15) or exceeds Deadline. A leader
// with a hung disk would otherwise keep sending heartbeats and never step down (raft#503).
type Watchdog struct {
	Deadline time.Duration
	// Hook, if set, wraps each operation. Tests use it to inject delays and errors.
	Hook func(file, operation string, call func() error) error
	// Fail exits the process. It returns only during startup.
	Fail func(error)
}

// deadlineSteps is the number of consecutive timers that measure a Deadline. The clock keeps running while the whole
// process is paused, as in a suspended virtual machine. However long such a pause is, it uses up only one step.
const deadlineSteps = 10

// Do runs one operation. It calls Fail for any error except "not found".
func (w *Watchdog) Do(file, operation string, call func() error) error {
	returned := make(chan struct{})
	defer close(returned)
	step := w.Deadline / deadlineSteps
	timer := time.AfterFunc(step, func() {
		for range deadlineSteps - 1 {
			select {
			case <-returned:
				return
			case <-time.After(step):
			}
		}
		w.Fail(fmt.Errorf("%s: %s has not returned for %v: the disk hangs or is far too slow, or this process gets almost no CPU time", file, operation, w.Deadline))
	})
	defer timer.Stop()

	hooked := call
	if w.Hook != nil {
		hooked = func() error { return w.Hook(file, operation, call) }
	}
	err := Catch(hooked)
	if err == nil || errors.Is(err, raft.ErrLogNotFound) || errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return err
	}
	err = fmt.Errorf("%s: %s: %w", file, operation, err)
	w.Fail(err)
	return err
}

var errDamaged = errors.New("the file is damaged")

// Catch runs call and converts a panic to an error, including the fault from reading a truncated mapped file.
func Catch(call func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("%w: %v", errDamaged, p)
		}
	}()
	return call()
}

package logstore

import (
	"os/exec"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestWatchdogAllowsAnOperationItsDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		failed := make(chan error, 1)
		w := &Watchdog{Deadline: 10 * time.Second, Fail: func(err error) { failed <- err }}
		write := func(takes time.Duration) {
			_ = w.Do("raft.db", "write log entries", func() error { <-time.After(takes); return nil })
			<-time.After(w.Deadline)
		}

		if write(w.Deadline - time.Millisecond); len(failed) > 0 {
			t.Fatalf("a slow write: %v", <-failed)
		}
		if write(w.Deadline + time.Millisecond); len(failed) == 0 {
			t.Fatal("a write outlasted the deadline unnoticed")
		}
		if err := <-failed; !strings.Contains(err.Error(), "raft.db: write log entries has not returned for 10s") {
			t.Error(err)
		}
	})
}

// A virtual clock cannot skip its timers, so this test really stops its process. It must not run in parallel with others.
func TestWatchdogIgnoresAPauseOfTheProcess(t *testing.T) {
	pause := exec.Command("sh", "-c", "read line; kill -STOP $PPID; sleep 2; kill -CONT $PPID")
	trigger, err := pause.StdinPipe()
	if err == nil {
		err = pause.Start()
	}
	if err != nil {
		t.Fatal(err)
	}

	w := &Watchdog{Deadline: 2 * time.Second, Fail: func(err error) { t.Error(err) }}
	_ = w.Do("raft.db", "write log entries", func() error { // Fail gets the error
		_ = trigger.Close()
		err := pause.Wait()
		<-time.After(10 * time.Millisecond) // overdue timers fire first
		return err
	})
}

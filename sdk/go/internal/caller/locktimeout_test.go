package caller

import (
	"testing"
	"time"
)

func TestSuspicionOfADeadlockEnds(t *testing.T) {
	tx := &transaction{Client: &Client{}, Options: Options{Name: "checkout", MaxRetries: 1}, begun: time.Now()}
	tx.suspects.add("checkout")
	if _, waitsLong := tx.lockTimeout(time.Minute); waitsLong {
		t.Error("a run waits long just after a lock timeout")
	}

	tx.suspects.since["checkout"] = time.Now().Add(-deadlockMemory)
	if wait, _ := tx.lockTimeout(time.Minute); wait < time.Second {
		t.Errorf("a later run waits only %v", wait)
	}
}

package caller

import (
	"testing"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

func TestWaitPolicy(t *testing.T) {
	tx := &transaction{Client: &Client{}, Options: Options{Name: "checkout", MaxRetries: 1}, begun: time.Now()}
	expect := func(when string, want wire.WaitPolicy) {
		t.Helper()
		if got := tx.waitPolicy(); got != want {
			t.Errorf("%s: got %s, want %s", when, got, want)
		}
	}

	tx.noteContention(wire.LimitedWaits, wire.Conflict(wire.Serialization, nil))
	expect("after another conflict", wire.LimitedWaits)
	tx.noteContention(wire.ShortWaits, wire.Conflict(wire.LockTimeout, nil))
	expect("after the timeout of a short wait", wire.LimitedWaits)
	tx.noteContention(wire.LimitedWaits, wire.Conflict(wire.Deadlock, nil))
	expect("after a deadlock", wire.ShortWaits)

	tx.lastError = &wire.Error{Name: wire.SlowStatement}
	expect("after a slow statement", wire.LimitedWaits)
	tx.lastError = nil

	tx.suspects.since["checkout"] = time.Now().Add(-deadlockMemory)
	expect("long after a deadlock", wire.LimitedWaits)
	tx.retries++
	expect("in the last run", wire.LongWaits)
}

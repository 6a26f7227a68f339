package kv

import (
	"bytes"
	"context"
	"runtime"
	"testing"

	"github.com/concordat-tx/concordat/participant/store"
)

// running reports whether a goroutine is inside a function.
func running(function string) bool {
	stacks := make([]byte, 1<<20)
	return bytes.Contains(stacks[:runtime.Stack(stacks, true)], []byte(function))
}

// If the last writer releases its lock while a cancelled read waits for the mutex, the read is served.
func TestReadCancelledWhileBeingServed(t *testing.T) {
	b := newLockFixture(t)
	second, cancel := context.WithCancel(t.Context())
	b.table.openSnapshot = func() (*store.Snapshot, error) { // the mutex is held
		if b.snapshots++; b.snapshots == 1 {
			cancel()
			eventually(t, "the second read is cancelled", func() bool { return running("abandonRead") })
		}
		return nil, nil
	}
	writer := b.owner("writer", 1)
	b.wantGranted(b.request(writer, "k", Exclusive))
	first := b.read("k")
	served := make(chan error, 1)
	go func() { _, err := b.table.snapshot(second, []string{"k"}); served <- err }()
	eventually(t, "the read waits", func() bool { return b.table.readsWaiting("k") == 2 })
	b.table.Release(writer)
	b.wantGranted(first)
	b.wantGranted(served)
	if b.snapshots != 2 {
		t.Errorf("%d snapshots", b.snapshots)
	}
	b.wantEmpty()
}

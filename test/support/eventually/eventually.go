// Package eventually lets a test wait for a condition. It is not public: its API may change in any release.
//
// It polls with time.Sleep, so inside a bubble of testing/synctest it waits in virtual time.
package eventually

import (
	"testing"
	"time"
)

// patience only ends a test that would hang, so it is long enough for a busy machine.
const patience = 2 * time.Minute

// True waits until ok returns true. what describes the condition, for the message of a failure.
func True(t testing.TB, what string, ok func() bool) {
	t.Helper()
	Within(t, patience, what, ok)
}

// Within is True for a test that asserts how soon the condition holds.
func Within(t testing.TB, limit time.Duration, what string, ok func() bool) {
	t.Helper()
	if !poll(limit, ok) {
		t.Fatalf("timed out after %s waiting until: %s", limit, what)
	}
}

// NoError waits until try returns nil, and otherwise fails the test with the last error.
func NoError(t testing.TB, try func() error) {
	t.Helper()
	var err error
	if !poll(patience, func() bool { err = try(); return err == nil }) {
		t.Fatalf("still failing after %s: %v", patience, err)
	}
}

// poll reports whether ok returns true within limit. It asks less often as time passes, because some conditions
// cost a connection or a process.
func poll(limit time.Duration, ok func() bool) bool {
	for began := time.Now(); !ok(); {
		waited := time.Since(began)
		if waited >= limit {
			return false
		}
		time.Sleep(min(2*time.Millisecond+waited/10, 50*time.Millisecond))
	}
	return true
}

// The tests make many TLS handshakes, so they use the cheaper key exchange.
//go:debug tlsmlkem=0

// Package inprocess runs whole clusters in one process, with real Raft, gRPC, TLS and files. Tests that need kill -9 or
// SIGSTOP are in test/e2e.
//
// A testEnv (env_test.go) is a cluster with participants (participant_test.go) and a client. They connect through the
// simulated network of package simnet, whose links a test can break (links_test.go). Participants run hooks and record
// their requests, so a test can pause the protocol at any step (steps_test.go) and replay any message.
//
// Every cluster runs in virtual time: the clock advances only while all goroutines of the test are blocked. So a slow
// machine causes no timeout and no election, and a test need not allow for them. The order of messages still varies.
// Before a test checks the result of background work, it waits for a sign of that work with testEnv.waitUntil.
//
// A goroutine that waits for a mutex or a real socket does not count as blocked, and stops the clock. If a test hangs,
// look for one whose state lacks "(durable)" in the stack traces that -timeout prints.
package inprocess

import (
	"runtime/debug"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/test/support/bubble"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(300)
	ramdisk.Use()
	defer certs.Setup()()
	m.Run()
}

// inVirtualTime runs a test in a synctest bubble, and fails it if it leaks a goroutine.
func inVirtualTime(t *testing.T, test func(*testing.T)) {
	t.Helper()
	today := time.Now().Round(0)
	bubble.Run(t, func(t *testing.T) {
		// A bubble begins in the year 2000, when the CA of TestMain is not valid yet.
		time.Sleep(time.Until(today))

		// The clock stops when the test ends. A goroutine that only waits for its timeout has not leaked.
		t.Cleanup(func() { time.Sleep(waitTimeout) })

		test(t)
	})
}

// forEachCase runs a parallel subtest in virtual time for each case of a table.
func forEachCase[C any](t *testing.T, cases map[string]C, test func(*testing.T, C)) {
	t.Parallel()
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) { test(t, c) })
		})
	}
}

// waitUntil waits until ok holds. A condition is often only the first effect of an event, so it then lets all processes
// finish what they can do without a message or a timer. Only the test's own goroutine may call it.
func (env *testEnv) waitUntil(what string, ok func() bool) {
	env.t.Helper()
	eventually.Within(env.t, waitTimeout, what, ok)
	synctest.Wait()
}

// elapse lets exactly d of virtual time pass, and everything finish that is due by then.
func elapse(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// The tests make many TLS handshakes, so they use the cheaper key exchange.
//go:debug tlsmlkem=0

// Package inprocess runs whole clusters in one process, with real Raft, files and sockets. Tests that need kill
// -9 or SIGSTOP are in test/e2e.
//
// A testEnv (env_test.go) is a cluster with participants (participant_test.go) and a client. They connect through
// a network that can fail (network_test.go). Participants run hooks and record their requests, so a test can
// pause the protocol at any step (steps_test.go) and replay any message.
package inprocess

import (
	"flag"
	"runtime/debug"
	"testing"

	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

// Most tests wait for elections and timeouts, so more of them run at a time than there are processors. With
// twelve, single calls stalled for seconds on a busy machine.
func TestMain(m *testing.M) {
	if err := flag.Set("test.parallel", "6"); err != nil { // a default: m.Run parses the flags
		panic(err)
	}
	debug.SetGCPercent(300)
	ramdisk.Use()
	defer certs.Setup()()
	m.Run()
}

// Package inprocess runs whole clusters in one process, with real Raft, disks and sockets. Tests that need kill
// -9 or SIGSTOP are in test/e2e.
//
// A testEnv (env_test.go) is a cluster with participants (participant_test.go) and a client. All Raft
// connections, and with options.proxied all gRPC connections, pass through proxies (proxy_test.go). Participants
// run hooks and record their requests, so a test can pause the protocol at any step (steps_test.go) and replay
// any message.
package inprocess

import (
	"flag"
	"testing"

	"github.com/concordat-tx/concordat/test/certs"
)

// Most tests wait for elections and timeouts, so more of them run at a time than there are processors.
func TestMain(m *testing.M) {
	if err := flag.Set("test.parallel", "6"); err != nil { // a default: m.Run parses the flags
		panic(err)
	}
	defer certs.Setup()()
	m.Run()
}

//go:build linux && soak

package chaos

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/chaos/load"
	"github.com/concordat-tx/concordat/test/chaos/sandbox"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
	"github.com/concordat-tx/concordat/test/support/skip"
)

var (
	duration = flag.Duration("duration", 0, "how long to inject faults of all kinds (0: each cheap kind once)")
	only     = flag.String("kinds", "", "comma-separated kinds of fault to inject (empty: all)")
	stayFor  = flag.Duration("stay", 10*time.Second, "how long each fault of TestLeaderStays lasts")
	binary   = flag.String("binary", "", "path of the concordat binary (empty: build it)")
)

func TestMain(m *testing.M) {
	load.Main()
	flag.Parse()
	status, err := runTests(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		status = 1
	}
	os.Exit(status)
}

// runTests builds the binary while the host's network is reachable, checks for the tools, then runs the tests
// in new namespaces.
func runTests(m *testing.M) (status int, err error) {
	if sandbox.Inside() {
		if *duration == 0 { // long runs also have the latency of a real disk
			ramdisk.Use()
		}
		defer certs.Setup()()
		return m.Run(), nil
	}
	dir, err := os.MkdirTemp("", "concordat-chaos-")
	if err != nil {
		return 1, err
	}
	defer os.RemoveAll(dir)
	if *binary == "" {
		*binary = filepath.Join(dir, "concordat")
		if err := cluster.Build()(dir); err != nil {
			return 1, err
		}
	}
	for tool, pkg := range map[string]string{
		"ip": "iproute2", "tc": "iproute2", "iptables": "iptables", "nsenter": "util-linux",
		"mount": "mount", "mkfs.ext4": "e2fsprogs", "strace": "strace",
	} {
		if err := skip.NeedsProgram(tool, pkg); err != nil {
			return 1, err
		}
	}
	return sandbox.Reexec("-binary", *binary)
}

package cli

import (
	"bytes"
	"context"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"go.uber.org/goleak"

	"github.com/concordat-tx/concordat/test/cluster"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(tests{m}) }

type tests struct{ *testing.M }

func (t tests) Run() int { return cluster.Main(t.M, cluster.Build()) }

// buffer is a bytes.Buffer that is safe for concurrent use.
type buffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (b *buffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *buffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

type result struct {
	status         int
	stdout, stderr string
}

// run runs a command in this process and waits for it.
func run(t *testing.T, args ...string) result {
	t.Helper()
	var stdout, stderr buffer
	status := Main(cluster.Within(t, cluster.Patience), args, strings.NewReader(""), &stdout, &stderr)
	return result{status, stdout.String(), stderr.String()}
}

// want checks the exit status and that stderr contains each text.
func (r result) want(t *testing.T, status int, stderr ...string) result {
	t.Helper()
	if r.status != status {
		t.Fatalf("exit status %d, want %d\nstdout: %s\nstderr: %s", r.status, status, r.stdout, r.stderr)
	}
	for _, text := range stderr {
		if !strings.Contains(r.stderr, text) {
			t.Errorf("stderr lacks %q: %s", text, r.stderr)
		}
	}
	return r
}

// start runs a server or participant in this process until stop, or until the test ends.
func start(t *testing.T, args ...string) (stop func() int) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	var stderr buffer
	var running sync.WaitGroup
	status := 0
	running.Go(func() { status = Main(ctx, args, strings.NewReader(""), &stderr, &stderr) })
	stop = func() int {
		cancel()
		running.Wait()
		return status
	}
	t.Cleanup(func() {
		stop()
		if t.Failed() {
			t.Logf("%s:\n%s", strings.Join(args, " "), stderr.String())
		}
	})
	return stop
}

// freeAddress returns an unused loopback address.
func freeAddress(t testing.TB) string { return cluster.Network(t) + "1:7001" }

func TestServicesStopGracefully(t *testing.T) {
	dir, rpcAddr := t.TempDir(), freeAddress(t)
	t.Setenv(nodesVariable, rpcAddr)
	stopServer := start(t, "server", "--id", "n1", "--data-dir", filepath.Join(dir, "n1"), "--peers", "n1="+freeAddress(t),
		"--listen", rpcAddr, "--http-listen", "127.0.0.1:0", "--wan", "--log-level", "warn", "--max-branches", "2")
	stopSeats := start(t, "participant", "kv", "--name", "seats", "--data-dir", filepath.Join(dir, "seats"), "--listen", "127.0.0.1:0")
	cluster.Eventually(t, cluster.Patience, "seats is registered", func() bool {
		return strings.Contains(run(t, "participants", "list", "--deadline", "5s").stdout, "seats")
	})
	// --max-branches is in effect.
	run(t, "tx", "submit", "--branch", "a={}", "--branch", "b={}", "--branch", "c={}").want(t, exitError, "branches: 1 to 2, got 3")
	// The data directory is in use.
	run(t, "participant", "kv", "--name", "seats", "--data-dir", filepath.Join(dir, "seats"), "--listen", "127.0.0.1:0").
		want(t, exitError, "in use")
		// The port is in use.
	run(t, "server", "--id", "n2", "--data-dir", filepath.Join(dir, "n2"), "--peers", "n2="+freeAddress(t),
		"--listen", rpcAddr, "--http-listen", "127.0.0.1:0").want(t, exitError, "--listen", "the port is in use")
	if status := stopSeats(); status != exitDone {
		t.Errorf("the participant exited with %d", status)
	}
	if status := stopServer(); status != exitDone {
		t.Errorf("the server exited with %d", status)
	}
}

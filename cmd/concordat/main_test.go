package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"

	"go.uber.org/goleak"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(tests{m}) }

type tests struct{ *testing.M }

func (t tests) Run() int { return cluster.Main(t.M, cluster.Build()) }

type result struct {
	status         int
	stdout, stderr string
}

// run runs a command in this process and waits for it.
func run(t *testing.T, args ...string) result {
	t.Helper()
	return runWith(cluster.Within(t, cluster.Patience), os.Getenv, args)
}

func runWith(ctx context.Context, env func(string) string, args []string) result {
	var stdout, stderr strings.Builder
	a := &app{stdin: strings.NewReader(""), stdout: &stdout, stderr: &stderr, env: env}
	status := a.execute(ctx, args)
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

// freeAddress returns an address that is reserved for the test.
func freeAddress(t testing.TB) string {
	port, reservation, err := localcluster.ReservePort()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = reservation.Close() })
	return fmt.Sprint("127.0.0.1:", port)
}

// A server and a participant serve until their context ends, then exit with status 0. TestMain checks that they
// leave no goroutine behind.
func TestServicesStopGracefully(t *testing.T) {
	address, metrics := freeAddress(t), freeAddress(t)
	t.Setenv(config.NodesVariable, address)
	start := func(args ...string) {
		ctx, cancel := context.WithCancel(context.Background())
		status := make(chan int, 1)
		args = append(args, "--data-dir", t.TempDir(), "--log-level", "warn")
		go func() { status <- (&app{stdout: t.Output(), stderr: t.Output(), env: os.Getenv}).execute(ctx, args) }()
		t.Cleanup(func() {
			cancel()
			if status := <-status; status != exitDone {
				t.Errorf("%s exited with %d", args[0], status)
			}
		})
	}
	start("server", "--id", "n1", "--peers", "n1="+freeAddress(t), "--listen", address, "--http-listen", "127.0.0.1:0", "--wan")
	run(t, "cluster", "bootstrap").want(t, exitDone)
	start("agent", "kv", "--name", "seats", "--listen", "127.0.0.1:0", "--metrics-listen", metrics)
	eventually.True(t, "seats is registered", func() bool {
		return strings.Contains(run(t, "participants", "list").stdout, "seats")
	})
	c := &http.Client{Timeout: cluster.Patience, Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: certs.TLSConfig()}}
	eventually.True(t, "seats serves its metrics", func() bool {
		resp, err := c.Get("https://" + metrics + "/metrics")
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body)
		return bytes.Contains(body, []byte(`concordat_kv_locks{participant="seats"} 0`)) && bytes.Contains(body, []byte("concordat_participant_prepared"))
	})
}

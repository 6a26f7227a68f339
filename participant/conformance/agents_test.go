//go:build soak

package conformance_test

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/participant/internal/suite"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// A Harness only simulates crashes. These tests run the suite against real agent processes, and kill them with SIGKILL.

func TestMain(m *testing.M) { os.Exit(cluster.Main(m, cluster.Build())) }

func TestConformanceOfTheKVAgent(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	if report := checkAgent(t, "", "kv"); report.Passed != len(suite.Checks()) {
		t.Errorf("only %d of %d checks passed", report.Passed, len(suite.Checks()))
	}
}

// The agent serves the example of the guide on try, confirm and cancel.
func TestConformanceOfTheTCCAgent(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	dir := t.TempDir()
	secretFile := filepath.Join(dir, "secret")
	if err := os.WriteFile(secretFile, []byte("only agent and service know it\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	script, err := filepath.Abs("../../docs/examples/http/seats.py")
	if err != nil {
		t.Fatal(err)
	}

	port := reservePort(t)
	cluster.Run(t, "service", "python3", []string{
		script, "--port", port, "--db", filepath.Join(dir, "seats.db"), "--secret-file", secretFile, "--capacity", "2000",
	})
	eventually.True(t, "the service listens", func() bool {
		conn, err := net.Dial("tcp", "127.0.0.1:"+port)
		return err == nil && conn.Close() == nil
	})

	const minPassed = 50 // the other checks cannot observe the effects of a custom payload
	report := checkAgent(t, `{"flight": "{key}", "seats": 1}`, "http", "--url", "http://127.0.0.1:"+port, "--secret-file", secretFile)
	if report.Passed < minPassed {
		t.Errorf("only %d checks passed, want at least %d", report.Passed, minPassed)
	}
}

// checkAgent runs the suite against 'concordat agent KIND FLAGS', and fails the test for each failed check.
func checkAgent(t *testing.T, payload, kind string, flags ...string) *suite.Report {
	t.Helper()
	inquiries, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	node := inquiries.Addr().String()
	credentials, err := auth.FindServer("", auth.Node.Named("suite"), []string{node}, nil)
	if err != nil {
		t.Fatal(err)
	}

	endpoint := "127.0.0.1:" + reservePort(t)
	args := append([]string{"agent", kind, "--name", "subject", "--data-dir", t.TempDir(), "--listen", endpoint, "--nodes", node}, flags...)
	agent := localcluster.NewProcess("agent", cluster.Program("concordat"), t.TempDir(), args, nil)

	report, err := suite.Run(t.Context(), suite.Config{
		Endpoint: endpoint, Credentials: credentials, Listener: inquiries, Process: agent, Payload: payload,
		Silence: 100 * time.Millisecond, Patience: time.Minute,
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, result := range report.Checks {
		if result.Status == suite.Fail {
			t.Errorf("%+v", result)
		}
	}
	return report
}

func reservePort(t *testing.T) string {
	t.Helper()
	port, reservation, err := localcluster.ReservePort()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = reservation.Close() })
	return fmt.Sprint(port)
}

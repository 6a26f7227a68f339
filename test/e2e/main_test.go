// Package e2e runs the real program as real processes: servers, participants and
// commands, the demo, the examples of the documents and the services of
// docs/examples/booking, with kill -9, SIGSTOP and damaged files.
package e2e

import (
	"bytes"
	"errors"
	"os"
	"os/exec"
	"testing"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

const root = "../.."

func TestMain(m *testing.M) {
	os.Exit(cluster.Main(m, cluster.Build(root+"/docs/examples/booking", root+"/docs/examples/quickstart", root+"/test/sdk/leaky")))
}

// command runs a program and waits for it to exit.
func command(t *testing.T, program string, args ...string) (status int, stdout, stderr string) {
	t.Helper()
	cmd := exec.CommandContext(cluster.Within(t, cluster.Patience), cluster.Program(program), args...)
	var out, errs bytes.Buffer
	cmd.Stdout = &out
	cmd.Stderr = &errs
	if err := cmd.Run(); err != nil && !errors.As(err, new(*exec.ExitError)) {
		t.Errorf("%s: %v", program, err)
		return -1, "", ""
	}
	return cmd.ProcessState.ExitCode(), out.String(), errs.String()
}

// expectFailure runs concordat and checks its exit status and that stderr contains each of words.
func expectFailure(t *testing.T, status int, args []string, words ...string) {
	t.Helper()
	got, _, stderr := command(t, "concordat", args...)
	if got != status {
		t.Errorf("%v: exit status %d, want %d\n%s", args, got, status, stderr)
	}
	expectAll(t, stderr, words...)
}

// outputOf runs concordat, which must succeed, and returns its standard output.
func outputOf(t *testing.T, args ...string) string {
	t.Helper()
	status, stdout, stderr := command(t, "concordat", args...)
	if status != 0 {
		t.Fatalf("%q: exit status %d\n%s%s", args, status, stdout, stderr)
	}
	return stdout
}

// newClient returns a client that is closed at the end of the test.
func newClient(t *testing.T, addresses []string, options ...rpc.DialOption) *client.Client {
	c, err := client.New(addresses, options...)
	must(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

package e2e

import (
	"bytes"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/document"
)

// runDocuments runs the marked blocks of documents in one shell in the repository root and returns the output.
// replace lists old, new pairs to substitute in the commands.
func runDocuments(t *testing.T, replace []string, documents ...string) string {
	t.Helper()
	dir := t.TempDir()
	replace = append([]string{
		"/tmp/", dir + "/", "make build\n", "", `"$PWD/bin:$PATH"`, `"` + cluster.Program("") + `:$PATH"`, "127.0.0.1:7", cluster.Network(t) + "1:7",
	}, replace...)
	return runShell(t, dir, replace, documents...)
}

// runShell is runDocuments with the home directory dir, and without the substitutions for a local cluster.
func runShell(t *testing.T, dir string, replace []string, documents ...string) string {
	t.Helper()
	return runBlocks(t, dir, document.Blocks(t, root, replace, documents...))
}

// runBlocks runs blocks in one shell in the repository root, with the home directory dir, and returns the output.
func runBlocks(t *testing.T, dir string, blocks []document.Block) string {
	t.Helper()
	// The servers create their credentials in an empty home directory.
	terminal := document.Open(t, root, auth.Variable+"=", "XDG_CONFIG_HOME=", "HOME="+dir)
	for _, b := range blocks {
		terminal.Run(b, nil)
	}
	return terminal.Output()
}

func expectAll(t *testing.T, output string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(output, part) {
			t.Errorf("the output does not contain %q:\n%s", part, output)
		}
	}
}

// The README's Go code is taken from the program that TestREADMEQuickstart runs.
func TestREADMEExample(t *testing.T) {
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllSubmatch(readFile(t, filepath.Join(root, "README.md")), -1)
	if len(blocks) == 0 {
		t.Fatal("the README has no Go code")
	}

	program := readFile(t, filepath.Join(root, "docs/examples/quickstart/main.go"))
	for _, block := range blocks {
		if !bytes.Contains(program, block[1]) {
			t.Errorf("the program lacks this code:\n%s", block[1])
		}
	}
}

func TestREADMEThreeNodes(t *testing.T) {
	t.Parallel()
	output := runDocuments(t, nil, "README.md")
	if strings.Count(output, " COMMIT\n") != 2 || strings.Count(output, "count  2") != 2 {
		t.Errorf("want two commits, and the count 2 in both stores:\n%s", output)
	}
}

// TestFailoverTutorial runs the commands of docs/start/failover.md and of docs/guides/http.md, which continues it.
func TestFailoverTutorial(t *testing.T) {
	t.Parallel()
	// curl exits with 0 for any HTTP status, so make it print the status.
	// Retry on 503: a busy machine may briefly have no leader.
	curl := "curl() { command curl --retry 9 -w '%{stderr}== HTTP %{http_code} %{url_effective}\\n' \"$@\"; }\n"
	// The watch lasts three seconds. If it has ended before the transaction, resume it.
	resume := `; grep -q watched-1 events || curl -K $K -sN $HTTP/v1/transactions:watch -H "Last-Event-$(grep -m1 ^id: events)" | grep -m1 -A2 watched-1`
	output := runDocuments(t, []string{"JSON='Content-Type", curl + "JSON='Content-Type", "cat events", "cat events" + resume}, "docs/start/failover.md", "docs/guides/http.md")
	if failed := regexp.MustCompile(`(?m)^== HTTP [45].*/v1/.*$`).FindAllString(output, -1); len(failed) != 1 {
		t.Errorf("rejected requests: %q, want exactly one", failed)
	}
	expectAll(t, output, "COMMITTED", "booking-43", "CONDITION", "acct/ann  260", "flight/LH1  0",
		`"id":"deposit-1"`, `{"key":"acct/bob","exists":true,"value":300}`, `"transactions":[{`, `"id":"booking-44"`, `"message":"changed my mind"`,
		`"field":"timeout","limit":"50ms to 1m0s"`, "event: changed", `"id":"watched-1","index"`, `"code":"DEADLINE_EXCEEDED"`)
}

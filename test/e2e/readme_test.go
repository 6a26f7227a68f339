package e2e

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/skip"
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

// The README's opening example is taken from a program, which TestREADMETwoDatabases runs.
func TestREADMEExample(t *testing.T) {
	_, example, _ := strings.Cut(string(readFile(t, filepath.Join(root, "README.md"))), "```go\n")
	example, _, _ = strings.Cut(example, "```")
	if !strings.Contains(example, "concordat.NewService") {
		t.Fatalf("the README's first Go code is not the example:\n%s", example)
	}

	program := string(readFile(t, filepath.Join(root, "docs/examples/quickstart/main.go")))
	for line := range strings.Lines(example) {
		if line != "\n" && !strings.HasPrefix(line, "//") && !strings.Contains(program, "\n\t"+line) {
			t.Errorf("the program lacks the line %q", line)
		}
	}
}

// readmeTerminals returns the README's blocks for its first and its second terminal. dir stands in for /tmp.
func readmeTerminals(t *testing.T, dir string) (twoDatabases, threeNodes []document.Block) {
	t.Helper()
	blocks := document.Blocks(t, root, []string{
		"make build\n", "", `go build -C docs/examples/quickstart -o "$PWD/bin/"`, "", // TestMain has built both
		"/tmp/", dir + "/", "$PWD/bin:", cluster.Program("") + ":",
		"127.0.0.1", cluster.Network(t) + "1", "concordat dev", "concordat dev --port 0",
	}, "README.md")

	second := slices.IndexFunc(blocks, func(b document.Block) bool { return strings.Contains(b.Commands, "cluster bootstrap") })
	if second < 1 {
		t.Fatal("the README does not show two databases, and then three nodes")
	}
	return blocks[:second], blocks[second:]
}

// The README shows the output, so running its blocks checks the commit and the rollback.
func TestREADMETwoDatabases(t *testing.T) {
	t.Parallel()
	skip.IfMissing(t, dbserver.Installed())
	dir := dbserver.OpenTemp(t)
	must(t, os.Chmod(dir, 0o777|os.ModeSticky))
	t.Cleanup(func() { document.StopPostgres(filepath.Join(dir, "quickstart-postgres")) })

	blocks, _ := readmeTerminals(t, dir)
	expectAll(t, runBlocks(t, dir, blocks), "ann|380\nbob|500")
}

func TestREADMEThreeNodes(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, blocks := readmeTerminals(t, dir)
	if output := runBlocks(t, dir, blocks); strings.Count(output, "count  2") != 2 {
		t.Errorf("not both stores count 2:\n%s", output)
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

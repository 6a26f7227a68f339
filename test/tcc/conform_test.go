package tcc

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/cluster"
	"github.com/concordat-tx/concordat/test/dbserver"
)

// leastPassed is how many checks pass; the others cannot see effects of a payload that is not the suite's.
const leastPassed = 50

// TestConforms puts the agent with its service to the suite that participants
// in any language must pass, which kills it again and again.
func TestConforms(t *testing.T) {
	t.Parallel()
	s, payload := startService(t), filepath.Join(t.TempDir(), "payload.json")
	if err := os.WriteFile(payload, []byte(`{"flight": "{key}", "seats": 1}`), 0o600); err != nil {
		t.Fatal(err)
	}
	port, err := dbserver.FreePort()
	if err != nil {
		t.Fatal(err)
	}
	binary, endpoint := cluster.Program("concordat"), fmt.Sprintf("127.0.0.1:%d", port)
	cmd := exec.CommandContext(cluster.Within(t, 3*time.Minute), binary, "participants", "conform", "--endpoint", endpoint,
		"--serve", "127.0.0.1:0", "--payload", payload, "--silence", "100ms", "--",
		binary, "participant", "http", "--name", "subject", "--url", s.url, "--secret-file", s.secretFile,
		"--data-dir", t.TempDir(), "--listen", endpoint)
	out, err := cmd.CombinedOutput()
	m := regexp.MustCompile(`(?m)^participant subject \(http\) at \S+: (\d+) passed, 0 failed, \d+ skipped$`).FindSubmatch(out)
	if err != nil || m == nil {
		t.Fatalf("%v\n%s", err, out)
	}
	if passed, err := strconv.Atoi(string(m[1])); err != nil || passed < leastPassed {
		t.Errorf("only %s passed, %v", m[1], err)
	}
}

// TestExampleIsShort: docs promise a service in fewer lines than this.
func TestExampleIsShort(t *testing.T) {
	const maxLines = 80
	b, err := os.ReadFile(example)
	if err != nil {
		t.Fatal(err)
	}
	lines := strings.Split(strings.TrimSuffix(string(b), "\n"), "\n")
	if len(lines) >= maxLines {
		t.Errorf("seats.py has %d lines, want fewer than %d", len(lines), maxLines)
	}
	for i, line := range lines {
		if len(line) > 120 {
			t.Errorf("seats.py:%d has %d columns: short must not mean dense", i+1, len(line))
		}
	}
}

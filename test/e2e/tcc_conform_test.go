package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/cluster"
)

// minPassed is the number of checks that must pass. The rest cannot observe the effects of a custom payload.
const minPassed = 50

// TestTCCConforms runs the conformance suite, which includes crashes, against the agent and the example service.
func TestTCCConforms(t *testing.T) {
	t.Parallel()
	s, payload := startTCCService(t), filepath.Join(t.TempDir(), "payload.json")
	if err := os.WriteFile(payload, []byte(`{"flight": "{key}", "seats": 1}`), 0o600); err != nil {
		t.Fatal(err)
	}
	programs := t.TempDir()
	must(t, cluster.Build(root+"/cmd/concordat-conform")(programs))

	binary, endpoint := cluster.Program("concordat"), cluster.Network(t)+"1:7301"
	cmd := exec.CommandContext(cluster.Within(t, 10*time.Minute), filepath.Join(programs, "concordat-conform"), "--endpoint", endpoint,
		"--serve", "127.0.0.1:0", "--payload", payload, "--silence", "100ms", "--patience", "1m", "--",
		binary, "agent", "http", "--name", "subject", "--url", s.url, "--secret-file", s.secretFile,
		"--data-dir", t.TempDir(), "--listen", endpoint)
	out, err := cmd.CombinedOutput()
	m := regexp.MustCompile(`(?m)^participant subject \(http\) at \S+: (\d+) passed, 0 failed, \d+ skipped$`).FindSubmatch(out)
	if err != nil || m == nil {
		t.Fatalf("%v\n%s", err, out)
	}
	if passed, err := strconv.Atoi(string(m[1])); err != nil || passed < minPassed {
		t.Errorf("only %s passed, %v", m[1], err)
	}
}

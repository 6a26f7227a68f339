package main

import (
	"errors"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

func TestMain(m *testing.M) { os.Exit(cluster.Main(m, cluster.Build())) }

// expect runs a command line in this process, and checks its exit status and its output.
func expect(t *testing.T, line string, status int, pattern string) {
	t.Helper()
	var out strings.Builder
	cmd := newCommand()
	cmd.SetArgs(strings.Fields(line))
	cmd.SetOut(&out)
	cmd.SetErr(&out)

	got := exitStatus(cmd.ExecuteContext(t.Context()))
	if got != status || !regexp.MustCompile(pattern).MatchString(out.String()) {
		t.Errorf("%s: want status %d and %q, got status %d and:\n%s", line, status, pattern, got, &out)
	}
}

func TestBadUsage(t *testing.T) {
	for line, want := range map[string]string{
		"--name a":                      "--endpoint",
		"--frob":                        "unknown flag",
		"--endpoint a:1 -o xml":         "table or json",
		"--endpoint a:1 --run (":        "--run",
		"--endpoint a:1 --payload none": "--payload",
		"--endpoint a:1 ./mine":         "goes after --",
	} {
		expect(t, line, 2, want)
	}
}

func TestKVAgent(t *testing.T) {
	dir, network := t.TempDir(), cluster.Network(t)
	endpoint, node := network+"1:7301", network+"1:7001"
	expect(t, "--serve off --patience 200ms --endpoint "+endpoint, 4, "no response to Describe")

	// With a command, the suite starts, kills and restarts the participant.
	program, args := cluster.Program("concordat"), " agent kv --name subject --data-dir "+dir+"/data --listen "+endpoint
	checks := "--serve 127.0.0.1:0 --patience 1m --run vote.is.durable|attempt/older --endpoint " + endpoint
	expect(t, checks+" -- "+program+args, 0, `(?s)PASS +P5 +crash/vote is durable.*subject \(kv\) at \S+: 2 passed, 0 failed`)

	// Without one, it skips the checks that need a restart.
	agent := localcluster.NewProcess("subject", program, dir, strings.Fields(args+" --nodes "+node), nil)
	if err := errors.Join(os.WriteFile(dir+"/odd.json", []byte(`{"odd": "{key}"}`), 0o600), agent.Start()); err != nil {
		t.Fatal(err)
	}
	defer agent.Kill()
	expect(t, checks+" --serve "+node, 0, "SKIP +P5 +crash/vote is durable")

	// The agent has fetched the access policy, and now works without a cluster.
	checks += " --serve off"
	expect(t, checks+" -o json", 0, `^\{.*"passed":1,`)
	expect(t, checks+" --payload "+dir+"/odd.json", 1, "FAIL +P6 +attempt/older is refused")
}

//go:build soak

package python

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/conformance/suite"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

type suiteResult struct {
	status int
	report suite.Report
	stderr string
}

// failures returns the names of the failed checks.
func (c suiteResult) failures() (names []string) {
	for _, r := range c.report.Checks {
		if r.Status == suite.Fail {
			names = append(names, r.Check)
		}
	}
	return names
}

// participant returns the command line of a participant that serves endpoint and stores its data in dir.
type participant func(endpoint, dir string) []string

func script(file string) participant {
	return func(endpoint, dir string) []string {
		return command(file, "--listen", endpoint, "--data", filepath.Join(dir, "python.db"))
	}
}

// runSuite runs `concordat-conform` with the checks that match only.
func runSuite(t *testing.T, subject participant, patience, only string, env ...string) (c suiteResult) {
	t.Helper()
	endpoint := freeAddress(t)
	args := []string{"--name", "python", "--endpoint", endpoint, "--serve", "127.0.0.1:0", "--silence", "100ms", "--patience", patience, "--run", only, "-o", "json"}
	line := subject(endpoint, t.TempDir())
	cmd := exec.CommandContext(cluster.Within(t, 10*time.Minute), cluster.Program("concordat-conform"), slices.Concat(args, []string{"--"}, line)...)
	cmd.Env = append(os.Environ(), env...)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	stdout, err := cmd.Output()
	c.status, c.stderr = cmd.ProcessState.ExitCode(), stderr.String()
	if c.status < 0 || json.Unmarshal(stdout, &c.report) != nil {
		t.Fatalf("the suite ended without a report: %v\n%s\n%s", err, stdout, c.stderr)
	}
	return c
}

// suiteSlots limits the concurrent runs of the suite. They mostly wait, so there are more slots than cores. With
// many more, a busy machine could not start the participants within the suite's 30 s.
var suiteSlots = make(chan struct{}, 6)

// startSubtest runs a subtest in the background as soon as a slot is free.
func startSubtest(t *testing.T, running *sync.WaitGroup, name string, test func(*testing.T)) {
	running.Go(func() {
		suiteSlots <- struct{}{}
		defer func() { <-suiteSlots }()
		t.Run(name, test)
	})
}

// The example and the KV participant pass every check, with no skips. The groups of checks that wait
// longest each get a process of their own.
func TestConforms(t *testing.T) {
	t.Parallel()
	var running sync.WaitGroup
	defer running.Wait()
	groups := map[string][]string{} // the patterns of the checks, by group
	for _, check := range suite.Checks() {
		group, _, _ := strings.Cut(check.Name, "/")
		if !slices.Contains([]string{"inquiry", "crash", "forget"}, group) {
			group = "others"
		}
		groups[group] = append(groups[group], regexp.QuoteMeta(check.Name))
	}
	for name, subject := range map[string]participant{
		"the example": script(filepath.Join(example, "participant.py")),
		"kv": func(endpoint, dir string) []string {
			return []string{cluster.Program("concordat"), "agent", "kv", "--name", "python", "--listen", endpoint, "--data-dir", dir}
		},
	} {
		for group, checks := range groups {
			startSubtest(t, &running, name+"/"+group, func(t *testing.T) {
				c, n := runSuite(t, subject, "1m", "^("+strings.Join(checks, "|")+")$"), len(checks)
				if c.status != 0 || c.report.Passed != n || len(c.report.Checks) != n {
					t.Errorf("status %d, %d of %d checks passed: %+v, %s", c.status, c.report.Passed, n, c.report.Checks, c.stderr)
				}
			})
		}
	}
}

// Each seeded fault fails its designated check, while unrelated checks still pass.
func TestSuiteFindsFaults(t *testing.T) {
	t.Parallel()
	source, err := os.ReadFile("faulty.py")
	must(t, err)
	faults := regexp.MustCompile(`(?m)^@fault\("(.+)"\)\nclass (\w+)`).FindAllStringSubmatch(string(source), -1)
	if n := bytes.Count(source, []byte("\n@fault")); len(faults) != n || n < 10 {
		t.Fatalf("found %d of %d faults", len(faults), n)
	}
	var running sync.WaitGroup
	defer running.Wait()
	for _, m := range faults {
		check, fault := m[1], m[2]
		startSubtest(t, &running, fault, func(t *testing.T) {
			var c suiteResult
			for try := 0; try <= 20 && len(c.failures()) == 0; try++ { // some faults depend on a race
				c = runSuite(t, script("faulty.py"), "10s", "^("+regexp.QuoteMeta(check)+"|(describe|input)/.*)$", "FAULT="+fault)
			}
			if c.status != 1 || !slices.Contains(c.failures(), check) {
				t.Errorf("status %d; %q is not among the checks that failed: %q; %s", c.status, check, c.failures(), c.stderr)
			}
			if c.report.Passed == 0 {
				t.Error("no check passed, so more than the seeded fault is broken")
			}
		})
	}
}

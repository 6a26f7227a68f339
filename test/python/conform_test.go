package python

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/conformance"
	"github.com/concordat-tx/concordat/test/cluster"
)

type suiteResult struct {
	status int
	report conformance.Report
	stderr string
}

// failures returns the names of the failed checks.
func (c suiteResult) failures() (names []string) {
	for _, r := range c.report.Checks {
		if r.Status == conformance.Fail {
			names = append(names, r.Check)
		}
	}
	return names
}

// participant returns the command line of a participant that serves endpoint and stores its data in dir.
type participant func(endpoint, dir string) []string

func script(file string) participant {
	return func(endpoint, dir string) []string {
		return []string{python, file, "--listen", endpoint, "--data", filepath.Join(dir, "python.db")}
	}
}

// runSuite runs `concordat participants conform` with the checks that match only.
func runSuite(t *testing.T, subject participant, patience, only string, env ...string) (c suiteResult, err error) {
	t.Helper()
	endpoint := freeAddress(t)
	args := []string{"participants", "conform", "--name", "python", "--endpoint", endpoint, "--serve", "127.0.0.1:0", "--silence", "100ms", "--patience", patience, "--run", only, "-o", "json"}
	command := subject(endpoint, t.TempDir())
	if i := slices.Index(command, "--http"); i >= 0 {
		args = append(args, "--operation", "http://"+command[i+1])
	}
	cmd := exec.CommandContext(cluster.Within(t, 10*time.Minute), cluster.Program("concordat"), slices.Concat(args, []string{"--"}, command)...)
	cmd.Env = append(os.Environ(), environment(t, env...)...)
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if err := cmd.Run(); err != nil && !cmd.ProcessState.Exited() {
		return c, err
	}
	c.status, c.stderr = cmd.ProcessState.ExitCode(), stderr.String()
	if err := json.Unmarshal(stdout.Bytes(), &c.report); err != nil {
		return c, fmt.Errorf("status %d: %w\n%s\n%s", c.status, err, stdout.String(), c.stderr)
	}
	return c, nil
}

// The example and the KV participant pass every check, with no skips. Each group of checks gets a new process.
func TestConforms(t *testing.T) {
	t.Parallel()
	groups := map[string]int{}
	for _, check := range conformance.Checks() {
		group, _, _ := strings.Cut(check.Name, "/")
		groups[group]++
	}
	for name, subject := range map[string]participant{
		"the example": script(filepath.Join(example, "participant.py")),
		"kv": func(endpoint, dir string) []string {
			return []string{cluster.Program("concordat"), "participant", "kv", "--name", "python", "--listen", endpoint, "--data-dir", dir}
		},
	} {
		for group, n := range groups {
			t.Run(name+"/"+group, func(t *testing.T) {
				t.Parallel()
				c, err := runSuite(t, subject, "1m", "^"+group+"/")
				if err != nil {
					t.Fatal(err)
				}
				if c.status != 0 || c.report.Passed != n || len(c.report.Checks) != n {
					t.Errorf("status %d, %d of %d checks passed: %+v, %s", c.status, c.report.Passed, n, c.report.Checks, c.stderr)
				}
			})
		}
	}
}

func TestServiceConforms(t *testing.T) {
	t.Parallel()
	c, err := runSuite(t, func(endpoint, dir string) []string {
		return append(script(filepath.Join(example, "service.py"))(endpoint, dir), "--http", freeAddress(t))
	}, "1m", "^open/")
	if err != nil || c.status != 0 || c.report.Passed != 7 {
		t.Errorf("status %d, %v: %+v, %s", c.status, err, c.report.Checks, c.stderr)
	}
}

// Each seeded fault fails its designated check, while unrelated checks still pass.
func TestSuiteFindsFaults(t *testing.T) {
	t.Parallel()
	source, err := os.ReadFile("faulty.py")
	if err != nil {
		t.Fatal(err)
	}
	faults := regexp.MustCompile(`(?m)^@fault\("(.+)"\)\nclass (\w+)`).FindAllStringSubmatch(string(source), -1)
	if n := bytes.Count(source, []byte("\n@fault")); len(faults) != n || n < 10 {
		t.Fatalf("found %d of %d faults", len(faults), n)
	}
	// The runs mostly wait, so use more slots than cores.
	slots := make(chan struct{}, 6)
	var wg sync.WaitGroup
	defer wg.Wait()
	for _, m := range faults {
		check, fault := m[1], m[2]
		wg.Go(func() {
			slots <- struct{}{}
			defer func() { <-slots }()
			run := func() (suiteResult, error) {
				return runSuite(t, script("faulty.py"), "10s", "^("+regexp.QuoteMeta(check)+"|(describe|input)/.*)$", "FAULT="+fault)
			}
			c, err := run()
			for range 20 { // some faults depend on a race
				if err != nil || len(c.failures()) > 0 {
					break
				}
				c, err = run()
			}
			switch {
			case err != nil:
				t.Errorf("%s: %v", fault, err)
			case c.status != 1 || !slices.Contains(c.failures(), check):
				t.Errorf("%s: status %d; %q is not among the checks that failed: %q; %s", fault, c.status, check, c.failures(), c.stderr)
			case c.report.Passed == 0:
				t.Errorf("%s: no check passed, so more than the seeded fault is broken", fault)
			}
		})
	}
}

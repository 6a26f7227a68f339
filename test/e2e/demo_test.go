package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/cluster"
	"github.com/concordat-tx/concordat/test/dbserver"
)

// demoRun is a running 'concordat demo'. Its temporary directory marks all of its processes.
type demoRun struct {
	t    *testing.T
	cmd  *exec.Cmd
	temp string
	done chan error

	mu  sync.Mutex // guards out
	out bytes.Buffer
}

func (r *demoRun) Write(p []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.out.Write(p)
}

func (r *demoRun) output() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.out.String()
}

func startDemo(t *testing.T, args ...string) *demoRun {
	t.Helper()
	t.Parallel()
	if err := dbserver.Installed(); err != nil {
		t.Fatal(err)
	}
	r := &demoRun{t: t, cmd: exec.Command(cluster.Program("concordat"), append([]string{"demo"}, args...)...), temp: dbserver.OpenTemp(t), done: make(chan error, 1)}
	r.cmd.Stdout, r.cmd.Stderr = r, r
	r.cmd.Env = append(os.Environ(), "TMPDIR="+r.temp)
	if err := r.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() { r.done <- r.cmd.Wait() }()
	t.Cleanup(func() {
		_ = r.cmd.Process.Kill() // it has ended unless the test failed
		if t.Failed() {
			t.Logf("output:\n%s", r.output())
		}
	})
	return r
}

// sees waits until the demo has written a text.
func (r *demoRun) sees(text string) {
	r.t.Helper()
	cluster.Eventually(r.t, 2*cluster.Patience, "the demo writes "+text, func() bool { return strings.Contains(r.output(), text) })
}

// exits waits for the end and checks the exit status, that no process is left, and how many files are.
func (r *demoRun) exits(status, files int) {
	r.t.Helper()
	select {
	case err := <-r.done:
		if err != nil && !errors.As(err, new(*exec.ExitError)) || r.cmd.ProcessState.ExitCode() != status {
			r.t.Errorf("%v, want exit status %d", err, status)
		}
	case <-time.After(3 * cluster.Patience):
		r.t.Fatal("the demo does not end")
	}
	cluster.Eventually(r.t, cluster.Patience, "all processes have ended", func() bool { return r.processes() == 0 })
	if left, _ := os.ReadDir(r.temp); len(left) != files && status >= 0 {
		r.t.Errorf("left %v", left)
	}
}

// processes counts those that the demo has started.
func (r *demoRun) processes() (n int) {
	all, _ := filepath.Glob("/proc/[0-9]*")
	for _, dir := range all {
		line, _ := os.ReadFile(dir + "/cmdline")
		env, _ := os.ReadFile(dir + "/environ")
		if bytes.Contains(append(line, env...), []byte(r.temp)) && dir != fmt.Sprintf("/proc/%d", r.cmd.Process.Pid) {
			n++
		}
	}
	return n
}

func TestDemo(t *testing.T) {
	r := startDemo(t)
	r.sees("clients book flights")
	if n := r.processes(); n != 6 {
		t.Errorf("%d processes, want three nodes and three participants", n)
	}
	r.exits(0, 0)
	for _, pattern := range []string{
		`(?m)^ +0 ms  n\d is killed$`, `n\d is elected leader in term \d+`, `For [1-9]\d* ms no booking could commit`,
		`Each of the [1-9]\d+ bookings is in seats, payments and profiles`, `\nEvery booking is whole\. The failover lost nothing\.\n$`,
	} {
		if !regexp.MustCompile(pattern).MatchString(r.output()) {
			t.Errorf("the output lacks %s", pattern)
		}
	}
	if strings.Contains(r.output(), "WRONG") {
		t.Error("an invariant does not hold")
	}
}

// A balance that no booking explains makes the audit fail, and the data stay.
func TestDemoCorruptedBalance(t *testing.T) {
	r := startDemo(t)
	r.sees("clients book flights")
	var nodes []string
	for _, m := range regexp.MustCompile(`(?m)^  n\d .* (127\.0\.0\.1:\d+) `).FindAllStringSubmatch(r.output(), -1) {
		nodes = append(nodes, m[1])
	}
	status, _, said := command(t, "concordat", "tx", "submit", "--nodes", strings.Join(nodes, ","), "--branch", `payments={"ops":[{"op":"add","key":"account/c001","delta":1}]}`)
	if status != 0 {
		t.Fatal(said)
	}
	r.exits(1, 1)
	expectAll(t, r.output(), "  WRONG  Seats, money and trips add up", "payments: account/c001 is ", "the audit found violations: 1")
}

// The commands that --keep prints work as they are printed, and Ctrl-C ends everything.
func TestDemoKeep(t *testing.T) {
	t.Parallel()
	wants := []string{"Leader, ready", "COMMIT", "my-booking", "c007 LH007 107"}
	for args, wants := range map[string][]string{"--keep": wants, "--keep --databases": append(wants, "booking-000001", "details")} {
		t.Run(args, func(t *testing.T) {
			r := startDemo(t, strings.Fields(args)...)
			r.sees("it is started again after")
			_, commands, _ := strings.Cut(r.output(), "Try in another terminal:")
			out, err := exec.Command("sh", "-ec", commands).CombinedOutput()
			if err != nil {
				t.Fatalf("%v: %s\n%s", err, commands, out)
			}
			expectAll(t, string(out), wants...)
			r.sees(" runs again, as pid ")
			_ = r.cmd.Process.Signal(syscall.SIGINT)
			r.exits(0, 0)
		})
	}
}

// However a demo is ended, it ends its processes; unless it is killed, it removes its data.
func TestDemoInterrupted(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		args   []string
		moment string
		signal syscall.Signal
		status int
	}{
		"Ctrl-C while databases start": {[]string{"--databases"}, "Starting", syscall.SIGINT, 1},
		"Ctrl-C under load":            {nil, "clients book flights", syscall.SIGINT, 1},
		"terminal closed":              {nil, "is killed with kill -9", syscall.SIGHUP, 1},
		"kill -9":                      {[]string{"--databases"}, "clients book flights", syscall.SIGKILL, -1},
	} {
		t.Run(name, func(t *testing.T) {
			r := startDemo(t, tc.args...)
			r.sees(tc.moment)
			_ = r.cmd.Process.Signal(tc.signal)
			r.exits(tc.status, 0)
		})
	}
}

// The reader of the output ends: so does the demo, and it leaves nothing.
func TestDemoReaderGone(t *testing.T) {
	t.Parallel()
	temp := t.TempDir()
	cmd := exec.Command("bash", "-c", `set -o pipefail; TMPDIR=$1 $0 demo | head -1`, cluster.Program("concordat"), temp)
	if err := cmd.Run(); cmd.ProcessState.ExitCode() != 1 {
		t.Errorf("%v, want exit status 1", err)
	}
	if left, _ := os.ReadDir(temp); len(left) > 0 {
		t.Errorf("left %v", left)
	}
}

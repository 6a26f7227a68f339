package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// demoRun is a running 'concordat demo' or quickstart. Its temporary directory identifies all of its processes. The demo cannot
// run ahead of the test: its output is a pipe that holds one write, so it blocks at the second unread line.
type demoRun struct {
	t      *testing.T
	cmd    *exec.Cmd
	temp   string
	pipe   *os.File
	output string // read so far
}

func startDemo(t *testing.T, args ...string) *demoRun {
	t.Helper()
	t.Parallel()
	return startDemoCommand(t, exec.Command(cluster.Program("concordat"), append([]string{"demo"}, args...)...))
}

func startDemoCommand(t *testing.T, cmd *exec.Cmd) *demoRun {
	t.Helper()
	pipe, out, err := os.Pipe()
	must(t, err)
	defer out.Close()
	_, errPackets := unix.FcntlInt(out.Fd(), unix.F_SETFL, unix.O_DIRECT) // each write takes a page
	_, errSize := unix.FcntlInt(out.Fd(), unix.F_SETPIPE_SZ, os.Getpagesize())
	must(t, errors.Join(errPackets, errSize, pipe.SetReadDeadline(time.Now().Add(4*cluster.Patience))))
	r := &demoRun{t: t, cmd: cmd, temp: dbserver.OpenTemp(t), pipe: pipe}
	r.cmd.Stdout = out
	r.cmd.Stderr = out
	r.cmd.Env = append(cmd.Environ(), "TMPDIR="+r.temp)
	must(t, r.cmd.Start())
	t.Cleanup(func() {
		_ = r.cmd.Process.Kill() // already exited unless the test failed
		_ = pipe.Close()
		if t.Failed() {
			t.Logf("output:\n%s", r.output)
		}
	})
	return r
}

// read adds one write of the demo to the output. It returns false after the last one.
func (r *demoRun) read() bool {
	page := make([]byte, os.Getpagesize()) // a shorter read would discard the rest
	n, err := r.pipe.Read(page)
	if r.output += string(page[:n]); err != io.EOF {
		must(r.t, err)
	}
	return err == nil
}

// awaitOutput lets the demo run until it has printed text.
func (r *demoRun) awaitOutput(text string) {
	r.t.Helper()
	for !strings.Contains(r.output, text) {
		if !r.read() {
			r.t.Fatalf("the demo has exited without printing %q", text)
		}
	}
}

// expectExit lets the demo run until it exits. It checks the status, that no child survives, and the number of files
// left in the temporary directory.
func (r *demoRun) expectExit(status, files int) {
	r.t.Helper()
	for r.read() {
	}
	if err := r.cmd.Wait(); r.cmd.ProcessState.ExitCode() != status {
		r.t.Errorf("%v, want exit status %d", err, status)
	}
	eventually.True(r.t, "all processes have exited", func() bool { return r.processes() == 0 })
	if left, _ := os.ReadDir(r.temp); len(left) != files && status >= 0 {
		r.t.Errorf("unexpected files left: %v", left)
	}
}

// processes returns the number of live processes that the demo started.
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
	r.awaitOutput("  n1 ")
	eventually.True(t, "three nodes and three participants run", func() bool { return r.processes() == 6 })
	r.expectExit(0, 0)
	for _, pattern := range []string{
		`(?m)^ +0 ms  n\d is killed$`, `n\d is elected leader`, `For [1-9]\d* ms no booking could commit`,
		`Each of the [1-9]\d+ bookings is in seats, payments and profiles`, `\nNo booking is half done\. The failover lost nothing\.\n$`,
	} {
		if !regexp.MustCompile(pattern).MatchString(r.output) {
			t.Errorf("the output lacks %s", pattern)
		}
	}
	if strings.Contains(r.output, "WRONG") {
		t.Error("an invariant does not hold")
	}
}

// A balance changed outside of a booking fails the audit, and the demo keeps its data.
func TestDemoCorruptedBalance(t *testing.T) {
	testgroup.Slow(t)
	r := startDemo(t)
	r.awaitOutput("  n3 ") // the demo now waits in its list of processes
	var nodes []string
	for _, m := range regexp.MustCompile(`(?m)^  n\d .* (127\.0\.0\.1:\d+) `).FindAllStringSubmatch(r.output, -1) {
		nodes = append(nodes, m[1])
	}
	creds, err := filepath.Glob(filepath.Join(r.temp, "*", "credentials"))
	must(t, err)
	outputOf(t, "tx", "submit", "--credentials", creds[0], "--nodes", strings.Join(nodes, ","), "--timeout", voteTimeout.String(),
		"--branch", `payments={"ops":[{"op":"add","key":"account/c001","delta":1}]}`)
	r.expectExit(1, 1)
	expectAll(t, r.output, "  WRONG  Seats, money and trips add up", "payments: account/c001 is ", "the audit found violations: 1")
}

// The commands that --keep prints work verbatim, and Ctrl-C stops all processes.
func TestDemoKeep(t *testing.T) {
	testgroup.Slow(t)
	r := startDemo(t, "--keep")
	r.awaitOutput("it is restarted after")
	_, commands, _ := strings.Cut(r.output, "Try in another terminal:")
	out, err := exec.Command("sh", "-ec", commands).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s\n%s", err, commands, out)
	}
	expectAll(t, string(out), "Leader, ready", "COMMIT", "my-booking", "c007 LH007 107")

	r.awaitOutput(" has been restarted as pid ")
	_ = r.cmd.Process.Signal(syscall.SIGINT)
	r.expectExit(0, 0)
}

// No child survives an interrupted demo. Except after SIGKILL, the demo also removes its data.
func TestDemoInterrupted(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	for name, tc := range map[string]struct {
		moment string
		signal syscall.Signal
		status int
	}{
		"Ctrl-C during the start": {"Starting", syscall.SIGINT, 1},
		"Ctrl-C under load":       {"clients book flights", syscall.SIGINT, 1},
		"terminal closed":         {"is killed with kill -9", syscall.SIGHUP, 1},
		"kill -9":                 {"clients book flights", syscall.SIGKILL, -1},
	} {
		t.Run(name, func(t *testing.T) {
			r := startDemo(t)
			r.awaitOutput(tc.moment)
			_ = r.cmd.Process.Signal(tc.signal)
			r.expectExit(tc.status, 0)
		})
	}
}

// The demo exits and cleans up when its output pipe is closed.
func TestDemoReaderGone(t *testing.T) {
	testgroup.Slow(t)
	t.Parallel()
	temp := t.TempDir()
	cmd := exec.Command("bash", "-c", `set -o pipefail; TMPDIR=$1 $0 demo | head -1`, cluster.Program("concordat"), temp)
	if err := cmd.Run(); cmd.ProcessState.ExitCode() != 1 {
		t.Errorf("%v, want exit status 1", err)
	}
	if left, _ := os.ReadDir(temp); len(left) > 0 {
		t.Errorf("unexpected files left: %v", left)
	}
}

package e2e

import (
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// startQuickstart runs the script of 'make quickstart' in a process group of its own, as a terminal does. The programs
// in the directory first take precedence over those that TestMain has built.
func startQuickstart(t *testing.T, first string) *demoRun {
	t.Helper()
	t.Parallel()
	skip.IfMissing(t, dbserver.Installed())

	// In a background job SIGINT is ignored. bash would inherit that, and could not trap it; a handler is not inherited.
	if signal.Ignored(os.Interrupt) {
		signal.Notify(make(chan os.Signal, 1), os.Interrupt)
	}

	cmd := exec.Command(filepath.Join(root, "docs/examples/quickstart/run.sh"))
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGTERM}
	cmd.Env = append(os.Environ(), "PATH="+first+":"+cluster.Program("")+":"+os.Getenv("PATH"),
		"PGHOSTADDR=127.0.0.1", "PGPORT=1", "CONCORDAT_TOKEN=of another cluster") // the script must ignore the user's own settings
	r := startDemoCommand(t, cmd)

	t.Cleanup(func() { // after a failure, let the script stop its server
		if cmd.ProcessState == nil {
			_ = r.pipe.Close()
			_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM)
			_ = cmd.Wait()
		}
	})
	return r
}

func (r *demoRun) pressCtrlC() { must(r.t, syscall.Kill(-r.cmd.Process.Pid, syscall.SIGINT)) }

// The quickstart prints what the README shows. test/console opens its link.
func TestREADMEQuickstart(t *testing.T) {
	r := startQuickstart(t, t.TempDir())
	r.awaitOutput("Press Ctrl-C")
	if r.processes() < 2 {
		t.Error("PostgreSQL and Concordat do not wait for the user")
	}
	r.pressCtrlC()
	r.expectExit(0, 0)

	shown := regexp.MustCompile("(?s)```sh\nmake quickstart\n```\n\n```\n(.+?)```").FindSubmatch(readFile(t, filepath.Join(root, "README.md")))
	if shown == nil {
		t.Fatal("the README does not show the command and its output")
	}
	withoutIDs := func(text string) string {
		return regexp.MustCompile(`(?m)^  transaction \S+`).ReplaceAllString(text, "  transaction ID")
	}
	expectAll(t, withoutIDs(strings.ReplaceAll(r.output, " \n", "\n")), withoutIDs(string(shown[1])), "/console/#code=")
}

func TestQuickstartInterrupted(t *testing.T) {
	r := startQuickstart(t, t.TempDir())
	r.awaitOutput("Ann books") // the servers run, and the script waits for the test to read on
	r.pressCtrlC()
	r.expectExit(1, 0)
}

// A program that fails does not pass for a booking, and leaves nothing behind either.
func TestQuickstartFails(t *testing.T) {
	broken := t.TempDir()
	must(t, os.Symlink("/bin/false", filepath.Join(broken, "quickstart")))

	r := startQuickstart(t, broken)
	r.expectExit(1, 0)
	expectAll(t, r.output, "status 1 instead of 0")
}

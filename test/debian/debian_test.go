package debian

import (
	"os/exec"
	"strings"
	"testing"
)

func TestMissingProgramNamesThePackages(t *testing.T) {
	t.Setenv("PATH", t.TempDir()) // no apt-get here
	nowhere := func() (string, error) { return exec.LookPath("no-such-server") }
	_, err := Program("The server", nowhere, "one-package", "another")
	if err == nil || !strings.Contains(err.Error(), "apt-get install --no-install-recommends one-package another") {
		t.Errorf("got %v", err)
	}
}

// The first call finds the program after taking the lock, the second immediately.
func TestExistingProgramIsNotInstalled(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	calls := 0
	late := func() (string, error) {
		if calls++; calls == 1 {
			return exec.LookPath("no-such-server")
		}
		return "here", nil
	}
	for range 2 {
		if found, err := Program("The server", late, "one-package"); err != nil || found != "here" {
			t.Errorf("%q, %v", found, err)
		}
	}
}

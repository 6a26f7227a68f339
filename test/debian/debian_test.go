package debian

import (
	"errors"
	"os/exec"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/test/skip"
)

func TestMissingProgramNamesThePackages(t *testing.T) {
	t.Setenv("PATH", t.TempDir()) // no apt-get here
	nowhere := func() (string, error) { return exec.LookPath("no-such-server") }
	_, err := Program("The server", nowhere, "one-package", "another")
	if missing, ok := errors.AsType[*skip.Missing](err); !ok || !slices.Equal(missing.Packages, []string{"one-package", "another"}) {
		t.Errorf("got %v", err)
	}
}

// The first call finds the program after taking the lock, the second immediately.
func TestExistingProgramIsNotInstalled(t *testing.T) {
	skip.IfMissing(t, skip.NeedsRoot("install programs"))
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

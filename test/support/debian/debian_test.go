package debian

import (
	"errors"
	"os/exec"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/test/support/skip"
)

func TestMissingProgramNamesThePackages(t *testing.T) {
	t.Setenv("PATH", t.TempDir()) // no apt-get here
	nowhere := func() (string, error) { return exec.LookPath("no-such-server") }
	_, err := Program("The server", nowhere, "one-package", "another")
	if missing, ok := errors.AsType[*skip.Missing](err); !ok || !slices.Equal(missing.Packages, []string{"one-package", "another"}) {
		t.Errorf("got %v", err)
	}
}

// An existing program is not installed again, and no other process installs while it is looked for.
func TestProgramIsFoundUnderTheLock(t *testing.T) {
	skip.IfMissing(t, skip.NeedsRoot("install programs"))
	t.Setenv("TMPDIR", t.TempDir())
	found, err := Program("The server", func() (string, error) {
		if exec.Command("flock", "--nonblock", lockDir, "true").Run() == nil {
			t.Error("another process got the lock")
		}
		return "here", nil
	}, "no-such-package")
	if err != nil || found != "here" {
		t.Errorf("%q, %v", found, err)
	}
}

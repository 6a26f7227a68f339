// Package skip decides what happens to a test that this machine cannot run. It is not public: its API may change in
// any release.
//
// If the variable TEST_SKIPPED names a file, the test is skipped and added to that file. 'make test' sets it, and
// ends with a report. Otherwise, as in CI, the test fails: no test is left out unless somebody is told.
//
// A test that is behind a flag, or does not apply to a variant, calls testing.T.Skip instead.
package skip

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"testing"
)

const variable = "TEST_SKIPPED"

// Missing is the error for something that a test needs and the machine lacks.
type Missing struct {
	What string
	// Packages are the Debian packages that provide it. If there are none, Advice says how to get it.
	Packages []string
	Advice   string
}

func (m *Missing) Error() string { return "the test needs " + m.What + ": " + m.remedy() }

// NeedsLinux returns the error for a feature that only Linux has.
func NeedsLinux(what string) *Missing {
	return &Missing{What: what, Advice: `on Linux: docker run --rm -v "$PWD:/src" -w /src golang:1.27 make test`}
}

// NeedsRoot returns an error unless the process runs as root. why completes "root, to".
func NeedsRoot(why string) error {
	if os.Geteuid() == 0 {
		return nil
	}
	return &Missing{What: "root, to " + why, Advice: "run the same command as root"}
}

// NeedsProgram returns an error unless the program is in $PATH. packages are the Debian packages that provide it.
// Tests never install one: add it to .ci/deps, which the Makefile runs first.
func NeedsProgram(program string, packages ...string) error {
	if _, err := exec.LookPath(program); err != nil {
		return &Missing{What: program, Packages: packages}
	}
	return nil
}

// IfMissing skips the test if err is a *Missing and tests may be skipped. It fails the test for any other error.
func IfMissing(t testing.TB, err error) {
	t.Helper()
	if err == nil {
		return
	}
	if err := record(t.Name(), err); err != nil {
		t.Fatal(err)
	}
	t.Skip(err)
}

// Status is IfMissing for a TestMain that cannot run any test because of err. It returns the exit status.
func Status(err error) int {
	if err := record("all tests", err); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return 0
}

// entry is a line of the file.
type entry struct {
	Dir, Test string
	Missing   *Missing
}

// record adds a skipped test to the file, or returns why the test must fail.
func record(test string, cause error) error {
	missing, ok := errors.AsType[*Missing](cause)
	if !ok {
		return cause
	}
	if os.Getenv(variable) == "" {
		return fmt.Errorf("%w\nTo skip such tests instead, run 'make test' or set %s=%s", cause, variable, os.DevNull)
	}
	dir, err := os.Getwd()
	if err != nil {
		return err
	}
	// Test binaries run concurrently. Encode writes the line at once.
	file, err := os.OpenFile(os.Getenv(variable), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	return errors.Join(json.NewEncoder(file).Encode(entry{dir, test, missing}), file.Close())
}

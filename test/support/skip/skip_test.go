package skip

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// outcome records how a test ends.
type outcome struct {
	testing.TB
	end string
}

func (o *outcome) Name() string { return "TestX" }
func (o *outcome) Fatal(...any) { o.end = "failed" }
func (o *outcome) Skip(...any) {
	if o.end == "" { // the real Fatal does not return
		o.end = "skipped"
	}
}

func touch(t *testing.T, path string) string {
	t.Helper()
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// A test is skipped only for something that is missing, and only if the skip is recorded.
func TestOnlyARecordedSkipPasses(t *testing.T) {
	file := touch(t, filepath.Join(t.TempDir(), "skipped"))
	missing := fmt.Errorf("start: %w", NeedsLinux("Linux"))
	for _, c := range []struct {
		file   string
		err    error
		end    string
		status int
	}{
		{file, missing, "skipped", 0},
		{"", missing, "failed", 1},
		{file + ".absent", missing, "failed", 1},
		{file, errors.New("the server has crashed"), "failed", 1},
		{"", nil, "", 0},
	} {
		t.Setenv(variable, c.file)
		o := &outcome{TB: t}
		IfMissing(o, c.err)
		if status := Status(c.err); o.end != c.end || status != c.status {
			t.Errorf("%+v: the test ends as %q, and a package with status %d", c, o.end, status)
		}
	}
}

func TestMissingProgramNamesItsPackages(t *testing.T) {
	if err := NeedsProgram("sh", "dash"); err != nil {
		t.Error(err)
	}

	err := NeedsProgram("no-such-server", "one", "another")
	if missing, ok := errors.AsType[*Missing](err); !ok || !slices.Equal(missing.Packages, []string{"one", "another"}) {
		t.Errorf("got %v", err)
	}
}

func TestReport(t *testing.T) {
	defer func(system string) { goos = system }(goos)
	root := t.TempDir()
	file := touch(t, filepath.Join(root, "skipped"))
	t.Setenv(variable, file)
	expect := func(system, want string) {
		t.Helper()
		goos = system
		if got, err := Report(root, file); err != nil || got != want {
			t.Errorf("on %s: %v\n%s\nwant\n%s", system, err, got, want)
		}
	}
	expect("linux", "No test was skipped.\n")

	dir := filepath.Join(root, "store")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	t.Chdir(dir)
	touch(t, "disk_linux_test.go")
	Status(&Missing{What: "MariaDB", Packages: []string{"mariadb-server-core", "mariadb-client-core"}})
	for range 2 {
		IfMissing(&outcome{TB: t}, &Missing{What: "curl", Packages: []string{"curl"}})
	}
	const list = "Skipped for lack of MariaDB:\n    store: all tests\nSkipped for lack of curl:\n    store: TestX\nTo add them:\n    "
	expect("linux", list+"sudo apt-get install --no-install-recommends curl mariadb-client-core mariadb-server-core\n")
	expect("darwin", "Skipped for lack of Linux:\n    store: disk_linux_test.go\n"+list+"brew install curl mariadb\n    "+NeedsLinux("").Advice+"\n")
}

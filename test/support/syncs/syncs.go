// Package syncs checks that an operation syncs its files and directories. It is not public: its API may change in any
// release.
//
// A missing sync shows only after a power failure, so no ordinary test notices it. This package intercepts the system
// calls instead, which needs neither privileges nor a hook in the code under test.
package syncs

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/skip"
)

// Want checks that an operation makes exactly the wanted syncs, in that order, and that it fails if any one of them does.
// prepare is called several times. It gets an empty directory, and returns the operation. Only the syncs of the
// operation's own goroutine count.
//
// A file is named by its path in that directory. A directory is named by its path, a colon, and its entries at the time
// of the sync, as in ".: a b". A wanted name may have the wildcards of filepath.Match.
func Want(t *testing.T, prepare func(dir string) (operation func() error), want ...string) {
	t.Helper()
	synced, err := run(t, prepare, -1)
	if err != nil || !slices.EqualFunc(want, synced, matches) {
		t.Fatalf("the operation returns %v after these syncs:\n%s\nwant:\n%s", err, strings.Join(synced, "\n"), strings.Join(want, "\n"))
	}

	for i, name := range synced {
		if _, err := run(t, prepare, i); err == nil {
			t.Errorf("the operation succeeds although sync %d (%s) has failed", i+1, name)
		}
	}
}

func matches(pattern, name string) bool {
	matched, _ := filepath.Match(pattern, name)
	return matched
}

// run returns the syncs and the result of the operation. The sync with the index failing fails.
func run(t *testing.T, prepare func(string) func() error, failing int) (synced []string, result error) {
	t.Helper()
	dir, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	operation := prepare(dir)

	skip.IfMissing(t, intercept(func() { result = operation() }, func(path string) (fails bool) {
		fails = len(synced) == failing
		synced = append(synced, describe(dir, path))
		return fails
	}))
	return synced, result
}

func describe(dir, path string) string {
	name, _ := filepath.Rel(dir, path)
	entries, err := os.ReadDir(path)
	if err != nil {
		return name // a file
	}

	name += ":"
	for _, entry := range entries {
		name += " " + entry.Name()
	}
	return name
}

package arch

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

// frozenList has the SHA-256 of each frozen file, in the format of sha256sum.
const frozenList = "test/arch/frozen.sha256"

// frozenPatterns match the files, and the directories of files, that describe what users have stored. Every commit of
// main is a release, so these files never change.
var frozenPatterns = []string{
	"fsm/testdata/*.*",
	"participant/schema/*/migrations",
	"participant/schema/testdata",
	"test/compat/testdata/*/*",
}

const howToChangeAFormat = "Restore it, and add a new migration, cluster version or fixture instead. " +
	"Only if the file has never been on main, delete its line from " + frozenList

func TestReleasedFilesAreFrozen(t *testing.T) {
	list, err := os.ReadFile(root + "/" + frozenList)
	if err != nil {
		t.Fatal(err)
	}

	files := frozenSums(t, os.DirFS(root))
	if *update {
		list = []byte(freeze(string(list), files))
		if err := os.WriteFile(root+"/"+frozenList, list, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	for _, problem := range compareWithFrozen(string(list), files) {
		t.Error(problem)
	}
}

// frozenSums returns the sums of the files that frozenPatterns match, by path.
func frozenSums(t *testing.T, tree fs.FS) map[string]string {
	t.Helper()
	sums := map[string]string{}
	add := func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := fs.ReadFile(tree, path)
		sums[path] = fmt.Sprintf("%x", sha256.Sum256(content))
		return err
	}

	for _, pattern := range frozenPatterns {
		matches, _ := fs.Glob(tree, pattern) // the pattern is valid
		for _, match := range matches {
			if err := fs.WalkDir(tree, match, add); err != nil {
				t.Fatal(err)
			}
		}
	}
	return sums
}

func parseFrozen(list string) map[string]string {
	sums := map[string]string{}
	for line := range strings.Lines(list) {
		sum, path, _ := strings.Cut(strings.TrimSpace(line), "  ")
		sums[path] = sum
	}
	return sums
}

// freeze returns the list with the files that it lacks. It changes and removes nothing.
func freeze(list string, files map[string]string) string {
	sums := maps.Clone(files)
	maps.Copy(sums, parseFrozen(list))

	var out strings.Builder
	for _, path := range slices.Sorted(maps.Keys(sums)) {
		fmt.Fprintf(&out, "%s  %s\n", sums[path], path)
	}
	return out.String()
}

func compareWithFrozen(list string, files map[string]string) (problems []string) {
	frozen := parseFrozen(list)
	for path, sum := range frozen {
		switch files[path] {
		case sum:
		case "":
			problems = append(problems, path+" is frozen, but was deleted. "+howToChangeAFormat)
		default:
			problems = append(problems, path+" is frozen, but was edited. "+howToChangeAFormat)
		}
	}
	for path := range files {
		if frozen[path] == "" {
			problems = append(problems, path+" is not frozen yet. Once it is final, run: go test ./test/arch -run Frozen -update")
		}
	}
	slices.Sort(problems)
	return problems
}

func TestChangesOfFrozenFilesAreFound(t *testing.T) {
	const migration = "participant/schema/pgschema/migrations/0001.sql"
	released := fstest.MapFS{migration: {Data: []byte("CREATE TABLE a ()")}}
	list := freeze("", frozenSums(t, released))

	for _, change := range []struct {
		path, content       string // no content deletes the file
		before, afterUpdate string
	}{
		{migration, "CREATE TABLE b ()", "was edited", "was edited"},
		{migration, "", "was deleted", "was deleted"},
		{"participant/schema/myschema/migrations/0002.sql", "new", "not frozen yet", ""},
		{"participant/schema/testdata/v2/pgschema/routines.sql", "new", "not frozen yet", ""},
		{"fsm/testdata/new.golden", "new", "not frozen yet", ""},
		{"test/compat/testdata/1.2.3/ca/ca.pem", "new", "not frozen yet", ""},
		{"participant/schema/pgschema/routines/01_begin.sql", "living", "", ""},
		{"test/compat/testdata/rolling-upgrade.txt", "living", "", ""},
		{"fsm/testdata/rapid/TestReplicasAgree/1.fail", "left by a failed test", "", ""},
	} {
		tree := maps.Clone(released)
		tree[change.path] = &fstest.MapFile{Data: []byte(change.content)}
		if change.content == "" {
			delete(tree, change.path)
		}

		files := frozenSums(t, tree)
		for _, step := range [][2]string{{list, change.before}, {freeze(list, files), change.afterUpdate}} {
			got, want := strings.Join(compareWithFrozen(step[0], files), "\n"), step[1]
			if !strings.Contains(got, want) || want == "" && got != "" {
				t.Errorf("%s: got %q, want %q", change.path, got, want)
			}
		}
	}
}

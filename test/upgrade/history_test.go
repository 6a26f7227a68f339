package upgrade

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/skip"
)

// listedCommits returns the commits in the table of stored formats in CONTRIBUTING.md, oldest first.
func listedCommits(t *testing.T) []string {
	page, err := os.ReadFile(root + "/docs/CONTRIBUTING.md")
	must(t, err)
	_, section, _ := strings.Cut(string(page), "\n## Stored formats\n")
	section, _, _ = strings.Cut(section, "\n## ")
	commits := regexp.MustCompile(`\b[0-9a-f]{8}\b`).FindAllString(section, -1)
	if len(commits) == 0 {
		t.Fatal("CONTRIBUTING.md lists no commit")
	}

	// In a complete history, a commit that is missing is a mistake on the page.
	out, _ := exec.Command("git", "-C", root, "rev-parse", "--is-shallow-repository", "--show-prefix").Output()
	if strings.TrimSpace(string(out)) != "false" {
		skip.IfMissing(t, &skip.Missing{What: "the git history", Advice: "run the test in a complete clone, or run 'git fetch --unshallow'"})
	}

	history := strings.Fields(run(t, root, "git", "rev-list", "--reverse", "HEAD"))
	position := func(commit string) int {
		i := slices.IndexFunc(history, func(hash string) bool { return strings.HasPrefix(hash, commit) })
		if i < 0 {
			t.Fatalf("CONTRIBUTING.md lists the commit %s, which is not in the history", commit)
		}
		return i
	}
	slices.SortFunc(commits, func(a, b string) int { return position(a) - position(b) })
	return slices.Compact(commits)
}

// checkOut returns a directory with the files of a commit.
func checkOut(t *testing.T, commit string) string {
	dir := t.TempDir()
	archive := filepath.Join(t.TempDir(), "tree.tar")
	run(t, root, "git", "archive", "--output", archive, commit)
	run(t, dir, "tar", "-xf", archive)
	return dir
}

// buildWithLibrary builds a file of any tree with the Go library, and the drivers, of the given tree.
func buildWithLibrary(t *testing.T, file, tree string) (program string) {
	file, err := filepath.Abs(file)
	must(t, err)
	program = filepath.Join(t.TempDir(), filepath.Base(filepath.Dir(file)))
	run(t, filepath.Join(tree, "test/databases"), "go", "build", "-ldflags=-w", "-o", program, file)
	return program
}

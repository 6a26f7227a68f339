// Package releases gives tests the earlier releases, from the git history. It is not public: its API may change in any
// release.
package releases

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

// OldestLibraries is the earliest release whose libraries the routines serve.
const OldestLibraries = "fde44101"

// Listed returns the commits in the table of stored formats in CONTRIBUTING.md, oldest first. root is the top of the repository.
func Listed(t *testing.T, root string) []string {
	page, err := os.ReadFile(filepath.Join(root, "docs/CONTRIBUTING.md"))
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "\n## Stored formats\n")
	section, _, _ = strings.Cut(section, "\n## ")
	commits := regexp.MustCompile(`\b[0-9a-f]{8}\b`).FindAllString(section, -1)
	if !slices.Contains(commits, OldestLibraries) {
		t.Fatalf("CONTRIBUTING.md does not list %s", OldestLibraries)
	}

	// In a complete history, a commit that is missing is a mistake on the page.
	out, _ := exec.Command("git", "-C", root, "rev-parse", "--is-shallow-repository", "--show-prefix").Output()
	if strings.TrimSpace(string(out)) != "false" {
		skip.IfMissing(t, &skip.Missing{What: "the git history", Advice: "run the test in a complete clone, or run 'git fetch --unshallow'"})
	}

	hashes := strings.Fields(run(t, "git", "-C", root, "rev-list", "--reverse", "HEAD"))
	position := func(commit string) int {
		i := slices.IndexFunc(hashes, func(hash string) bool { return strings.HasPrefix(hash, commit) })
		if i < 0 {
			t.Fatalf("CONTRIBUTING.md lists the commit %s, which is not in the history", commit)
		}
		return i
	}
	slices.SortFunc(commits, func(a, b string) int { return position(a) - position(b) })
	return slices.Compact(commits)
}

// SupportedLibraries returns those of the listed releases whose libraries the routines serve.
func SupportedLibraries(t *testing.T, root string) []string {
	releases := Listed(t, root)
	return releases[slices.Index(releases, OldestLibraries):]
}

// CheckOut returns a directory with the files of a commit: those under paths, or all of them.
func CheckOut(t *testing.T, root, commit string, paths ...string) string {
	dir := t.TempDir()
	archive := filepath.Join(t.TempDir(), "tree.tar")
	run(t, "git", append([]string{"-C", root, "archive", "--output", archive, commit}, paths...)...)
	run(t, "tar", "-xf", archive, "-C", dir)
	return dir
}

func run(t *testing.T, program string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, args...)
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, out)
	}
	return string(out)
}

// Package upgrade replaces the program of a running cluster under load, one process at a time. The older program is built
// from the git history. 'make test-upgrade' starts from two of the listed releases, and 'make soak PARTS=upgrade' from
// the others too.
package upgrade

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

func TestMain(m *testing.M) { os.Exit(cluster.Main(m, cluster.Build())) }

const root = "../.."

// release is a build of concordat.
type release struct {
	binary     string
	maxVersion uint32

	hasSupportedLibraries bool // the routines of this tree serve them
}

func thisTree() release { return release{cluster.Program("concordat"), fsm.MaxVersion, true} }

func build(t *testing.T, source string, flags ...string) (binary string) {
	binary = filepath.Join(t.TempDir(), "concordat")
	run(t, source, "go", append([]string{"build", "-ldflags=-w", "-o", binary}, append(flags, "./cmd/concordat")...)...)
	return binary
}

func run(t *testing.T, dir, program string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, out)
	}
	return strings.TrimSpace(string(out))
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// output returns the standard output of a program. An error includes all its output.
func output(env []string, program string, args ...string) (string, error) {
	cmd := exec.Command(program, args...)
	cmd.Env = append(os.Environ(), env...)
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s%s", cmd, err, out, &stderr)
	}
	return strings.TrimSpace(string(out)), err
}

func writeFile(t *testing.T, content []byte) (path string) {
	path = filepath.Join(t.TempDir(), "file")
	must(t, os.WriteFile(path, content, 0o600))
	return path
}

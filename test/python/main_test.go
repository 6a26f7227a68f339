//go:build soak

// Package python tests the participant in docs/examples/custom-participant against the conformance suite and in a cluster.
// It also checks that the suite detects seeded faults.
package python

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/skip"
)

const example = "../../docs/examples/custom-participant"

// python is the path of the interpreter.
var python string

func TestMain(m *testing.M) {
	os.Exit(cluster.Main(m, func(dir string) error {
		if err := setUpPython(dir); err != nil {
			return err
		}
		return errors.Join(generate(), cluster.Build("../../cmd/concordat-conform")(dir))
	}))
}

// generate creates the example's gRPC code, as its README tells a reader to.
func generate() error {
	if out, err := exec.Command(filepath.Join(example, "generate.sh")).CombinedOutput(); err != nil {
		return fmt.Errorf("generate.sh: %w\n%s", err, out)
	}
	return nil
}

// command returns the command line that runs a script. With -S, it imports only the pinned requirements.
func command(script string, args ...string) []string {
	return append([]string{python, "-S", script}, args...)
}

func freeAddress(t *testing.T) string { return cluster.Network(t) + "1:7301" }

// setUpPython finds the interpreter, and sets the variables that let it import the example and its libraries.
func setUpPython(dir string) error {
	// The python3 in $PATH may be a wrapper script that takes longer to start than the interpreter.
	path, err := exec.Command("python3", "-c", "import pip, sys; print(sys.executable, end='')").Output()
	if err != nil {
		return &skip.Missing{What: "python3 with pip", Packages: []string{"python3", "python3-pip"}}
	}
	python = string(path)

	libraries, errInstall := install(dir)
	source, errSource := filepath.Abs(example)
	return errors.Join(errInstall, errSource,
		os.Setenv("PYTHONPATH", libraries+string(os.PathListSeparator)+source),
		os.Setenv("PYTHONDONTWRITEBYTECODE", "1"), // keeps __pycache__ out of the source tree
	)
}

// install installs the pinned requirements in the user's cache directory, or in dir if there is none, and
// returns their path. Later runs reuse the installation.
func install(dir string) (string, error) {
	requirements := filepath.Join(example, "requirements.txt")
	pins, err := os.ReadFile(requirements)
	if err != nil {
		return "", err
	}
	version, err := exec.Command(python, "-VV").Output()
	if err != nil {
		return "", err
	}
	digest := sha256.Sum256(append(version, pins...))

	if cache, err := os.UserCacheDir(); err == nil {
		dir = cache
	}
	target := filepath.Join(dir, "concordat-test", fmt.Sprintf("python-%x", digest[:8]))
	if _, err := os.Stat(target); !errors.Is(err, fs.ErrNotExist) {
		return target, err
	}
	if err := os.MkdirAll(filepath.Dir(target), 0o755); err != nil {
		return "", err
	}
	fresh, err := os.MkdirTemp(filepath.Dir(target), "new-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(fresh) // no-op after a successful rename
	pip := exec.Command(python, "-m", "pip", "install", "-q", "--disable-pip-version-check", "--target", fresh, "-r", requirements)
	if out, err := pip.CombinedOutput(); err != nil {
		return "", fmt.Errorf("%s: %w\n%s", strings.Join(pip.Args, " "), err, out)
	}
	if err := os.Rename(fresh, target); err != nil && !errors.Is(err, fs.ErrExist) { // another run may have been faster
		return "", err
	}
	return target, nil
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

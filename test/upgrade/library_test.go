package upgrade

import (
	"path/filepath"
	"testing"
)

// buildWithLibrary builds a file of any tree with the Go library, and the drivers, of the given tree.
func buildWithLibrary(t *testing.T, file, tree string) (program string) {
	file, err := filepath.Abs(file)
	must(t, err)
	program = filepath.Join(t.TempDir(), filepath.Base(filepath.Dir(file)))
	run(t, filepath.Join(tree, "test/databases"), "go", "build", "-ldflags=-w", "-o", program, file)
	return program
}

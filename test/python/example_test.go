package python

import (
	"bytes"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

func TestGeneratedCodeIsUpToDate(t *testing.T) {
	fresh := t.TempDir()
	if out, err := exec.Command(filepath.Join(example, "generate.sh"), fresh).CombinedOutput(); err != nil {
		t.Fatalf("generate.sh: %v\n%s", err, out)
	}
	files, err := fs.Glob(os.DirFS(example), "concordat/*/*.py")
	if err != nil || len(files) < 5 {
		t.Errorf("the generated files are %v, %v", files, err)
	}
	for _, file := range files {
		got, err := os.ReadFile(filepath.Join(example, file))
		must(t, err)
		if want, _ := os.ReadFile(filepath.Join(fresh, file)); !bytes.Equal(got, want) {
			t.Errorf("%s is out of date: run docs/examples/python/generate.sh", file)
		}
	}
}

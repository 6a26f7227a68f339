package python

import (
	"bytes"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// maxLines is the length that the documentation promises.
const maxLines = 200

func TestExampleIsShort(t *testing.T) {
	for _, name := range []string{"participant.py", "service.py", "caller.py"} {
		b, err := os.ReadFile(filepath.Join(example, name))
		if err != nil {
			t.Fatal(err)
		}
		lines := bytes.Split(bytes.TrimSuffix(b, []byte("\n")), []byte("\n"))
		if len(lines) >= maxLines {
			t.Errorf("%s has %d lines, want fewer than %d", name, len(lines), maxLines)
		}
		for i, line := range lines {
			if len(line) > 120 {
				t.Errorf("%s:%d has %d columns, want at most 120", name, i+1, len(line))
			}
		}
	}
}

func TestGeneratedCodeIsUpToDate(t *testing.T) {
	fresh := t.TempDir()
	cmd := exec.Command(filepath.Join(example, "generate.sh"), fresh)
	cmd.Env = append(os.Environ(), environment(t)...)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("generate.sh: %v\n%s", err, out)
	}
	n := 0
	err := filepath.WalkDir(filepath.Join(example, "concordat"), func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() || filepath.Ext(path) != ".py" {
			return err
		}
		n++
		relative, err := filepath.Rel(example, path)
		if err != nil {
			return err
		}
		got, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		want, err := os.ReadFile(filepath.Join(fresh, relative))
		if err != nil {
			return err
		}
		if !bytes.Equal(got, want) {
			t.Errorf("%s is out of date: run docs/examples/python/generate.sh", relative)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if n < 5 {
		t.Errorf("only %d generated files", n)
	}
}

package overlay

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestEditSurvivesOrSaysWhatToMend(t *testing.T) {
	const source = "package p\n\nfunc f() {\n\ta(1, // not b(2)\n\t\t2)\n\tb(2)\n}\n"
	for name, c := range map[string]struct {
		file string // where the source is
		edit Edit
		want string // in the patched file or the error
	}{
		"a comment within the text":     {"p/f.go", Before("p/f.go", "a(1, 2)", "x()"), "x(); a(1, // not"},
		"a comment that has the text":   {"p/f.go", After("p/f.go", "b(2)", "x()"), "\tb(2); x()"},
		"a comment that has changed":    {"p/f.go", Replace("p/f.go", "a(1, // old\n2)", "x()"), "\tx()\n\tb(2)"},
		"a renamed file":                {"p/g.go", Around("p/f.go", "b(", "x()", "y()"), "x(); b(2); y()"},
		"a moved file":                  {"internal/p/f.go", Replace("p/f.go", "b(2)", "x()"), "\tx()\n}"},
		"a file that is moved, renamed": {"q/g.go", Replace("p/f.go", "b(2)", "x()"), `overlay_test.go:22: mend the patch of p/f.go at "b(2)": the file is gone`},
		"changed code":                  {"p/f.go", Before("p/f.go", "b(3)", "x()"), `overlay_test.go:23: mend the patch of p/f.go at "b(3)": the file has the text 0 times`},
		"an ambiguous text":             {"p/f.go", Before("p/f.go", "2)", "x()"), "the text 2 times"},
	} {
		root, dir := t.TempDir(), t.TempDir()
		file := filepath.Join(root, c.file)
		if os.MkdirAll(filepath.Dir(file), 0o700) != nil || os.WriteFile(file, []byte(source), 0o600) != nil {
			t.Fatal("cannot write", file)
		}
		_, err := Write(root, dir, "", []Edit{c.edit})
		got, _ := os.ReadFile(filepath.Join(dir, strings.ReplaceAll(c.file, "/", "_")))
		if err != nil {
			got = []byte(err.Error())
		}
		if !strings.Contains(string(got), c.want) {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}

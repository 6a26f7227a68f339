package arch

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var linters = flag.Bool("linters", false, "also run .ci/lint, which needs Java, Python and Node.js")

func TestExemptFilesExist(t *testing.T) {
	list, err := os.ReadFile("../../.ci/lint.d/exempt")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(list)) {
		if name := strings.TrimSpace(line); !strings.HasPrefix(name, "#") {
			if _, err := os.Stat(filepath.Join("../..", name)); err != nil {
				t.Errorf("remove it from .ci/lint.d/exempt: %v", err)
			}
		}
	}
}

// A file in a directory that no build knows must be checked, and a correct one must pass.
func TestNewFilesAreLinted(t *testing.T) {
	testgroup.Lint(t)
	if !*linters {
		return // 'make lint' passes the flag
	}
	good := map[string]string{
		"good":      "#!/bin/sh\nls \"$1\"\n",
		"good.py":   "def half(n: int) -> int:\n    return n // 2\n",
		"good.js":   "export const half = (/** @type {number} */ n) => n / 2;\n",
		"good.ts":   "import { twice } from \"not-installed\";\n\nexport const half = (n: number): number => twice(n) / 4;\n",
		"Good.java": "class Good {}\n",
	}
	bad := map[string]string{
		"unquoted":    "#!/bin/sh\nls $1\n",
		"unused.py":   "import os\n",
		"untyped.py":  "def half(n):\n    return n // 2\n",
		"debugger.js": "debugger;\n",
		"mistyped.js": "export const half = \"two\" / 2;\n",
		"mistyped.ts": "export const half: number = \"two\";\n",
		"Unused.java": "import java.util.List;\n\nclass Unused {}\n",
	}

	if output, err := lint(t, good); err != nil {
		t.Errorf("correct files were refused: %v\n%s", err, output)
	}
	output, err := lint(t, bad)
	for name := range bad {
		if err == nil || !strings.Contains(output, name) {
			t.Errorf("%s was not reported: %v\n%s", name, err, output)
		}
	}
}

// lint checks files in a directory that git ignores, so that other tests do not see them.
func lint(t *testing.T, files map[string]string) (string, error) {
	const dir = "bin/lint-test"
	if err := os.MkdirAll("../../"+dir, 0o755); err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll("../../" + dir)

	command := exec.Command("../../.ci/lint")
	for name, text := range files {
		if err := os.WriteFile(filepath.Join("../..", dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		command.Args = append(command.Args, dir+"/"+name)
	}
	output, err := command.CombinedOutput()
	return string(output), err
}

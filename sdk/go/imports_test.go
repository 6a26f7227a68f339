package concordat

import (
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// parts lists the layers under internal. Each may import only itself and the layers before it.
var parts = []string{"contexts", "wire", "cluster", "branch", "localtx", "hold", "request", "caller", "adapters"}

// wrongImport returns why an import is forbidden, or "" if it is allowed. Both paths are relative to the module.
func wrongImport(from, to string) string {
	position := func(dir string) int {
		rest, internal := strings.CutPrefix(dir, "/internal/")
		if !internal {
			return len(parts) // the public packages come last
		}
		part, _, _ := strings.Cut(rest, "/")
		return slices.Index(parts, part)
	}

	switch {
	case position(from) < 0, position(to) < 0:
		return "one of them is in none of the parts"
	case position(to) > position(from):
		return "a part imports only those before it: " + strings.Join(parts, ", ")
	}
	return ""
}

func TestPartsImportOnlyThoseBeforeThem(t *testing.T) {
	const module = "github.com/concordat-tx/concordat/sdk/go"
	out, err := exec.Command("go", "list", "-e", "-f", `{{.ImportPath}} {{join .Imports " "}}`, "./...").Output()
	must(t, err)

	packages := strings.Split(strings.TrimSpace(string(out)), "\n")
	if len(packages) < len(parts) {
		t.Fatalf("only these packages were found:\n%s", out)
	}
	for _, line := range packages {
		paths := strings.Fields(line)
		for _, imported := range paths[1:] {
			to, ours := strings.CutPrefix(imported, module)
			if why := wrongImport(strings.TrimPrefix(paths[0], module), to); ours && why != "" {
				t.Errorf("%s imports %s: %s", paths[0], imported, why)
			}
		}
	}
}

func TestImportRules(t *testing.T) {
	for _, c := range []struct {
		from, to string
		allowed  bool
	}{
		{"/internal/request", "/internal/branch", true},
		{"/internal/localtx", "/internal/localtx/sqltext", true},
		{"", "/internal/adapters/sqldb", true},
		{"/internal/branch", "/internal/request", false},
		{"/internal/branch", "/internal/localtx/sqltext", false},
		{"/internal/adapters/sqldb", "", false},
		{"/internal/caller", "/internal/other", false},
	} {
		equal(t, c.from+" may import "+c.to, wrongImport(c.from, c.to) == "", c.allowed)
	}
}

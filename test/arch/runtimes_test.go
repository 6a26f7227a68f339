package arch

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// The manual, the packages' metadata and the GitHub workflows name the runtimes of .ci/runtimes.
func TestRuntimesAgree(t *testing.T) {
	const versionsPage = "docs/reference/compatibility.md"
	mentions := map[string][][2]string{
		"go": {
			{versionsPage, "(../../sdk/go/README.md) VERSION"},
			{"sdk/go/README.md", "requires Go VERSION or newer"},
			{"sdk/go/doc.go", "requires Go VERSION"},
			{"sdk/go/go.mod", "\ngo VERSION"},
			{"go.mod", "\ngo VERSION"},
			{"README.md", "Go VERSION or newer"},
			{".github/workflows/check.yml", "golang:VERSION-"},
		},
		"java": {
			{versionsPage, "(../../sdk/java/README.md) VERSION"},
			{"sdk/java/README.md", "requires Java VERSION or newer"},
			{"docs/start/java.md", "Java VERSION or newer"},
			{"sdk/java/pom.xml", "<maven.compiler.release>VERSION<"},
		},
		"python": {
			{versionsPage, "(../../sdk/python/README.md) VERSION"},
			{"sdk/python/README.md", "requires Python VERSION or newer"},
			{"docs/start/python.md", "Python VERSION or newer"},
			{"sdk/python/pyproject.toml", `requires-python = ">=VERSION"`},
			{"sdk/python/pyproject.toml", `"Programming Language :: Python :: VERSION"`},
		},
		"node": {
			{versionsPage, "Node VERSION"},
			{"sdk/typescript/README.md", "requires Node VERSION or newer"},
			{"docs/start/typescript.md", "Node VERSION or newer"},
			{"sdk/typescript/package.json", `"node": ">=VERSION`},
			{".github/workflows/release.yml", "node-version: VERSION"},
		},
	}

	read := func(path string) string {
		text, err := os.ReadFile(root + "/" + path)
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}

	for runtime, places := range mentions {
		line := regexp.MustCompile(`(?m)^` + runtime + ` +(\S+)$`).FindStringSubmatch(read(".ci/runtimes"))
		if line == nil {
			t.Fatalf(".ci/runtimes has no line for %s", runtime)
		}

		for _, place := range places {
			if path, want := place[0], strings.ReplaceAll(place[1], "VERSION", line[1]); !strings.Contains(read(path), want) {
				t.Errorf("%s lacks %q", path, want)
			}
		}
	}
}

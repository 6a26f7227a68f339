package arch

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// The manual, the packages' metadata and the GitHub workflows give the range of runtimes that .ci/runtimes makes the
// soak test.
func TestRuntimesAgree(t *testing.T) {
	const versionsPage = "docs/reference/compatibility.md"
	mentions := map[string][][2]string{
		"go": {
			{versionsPage, "(../../sdk/go/README.md) OLDEST to NEWEST"},
			{"sdk/go/README.md", "requires Go OLDEST or newer"},
			{"sdk/go/doc.go", "is tested on Go OLDEST and NEWEST"},
			{"sdk/go/go.mod", "\ngo OLDEST"},
			{".github/workflows/check.yml", `go: ("1.26", "NEWEST")`}, // the program needs a newer Go than the library
		},
		"java": {
			{versionsPage, "(../../sdk/java/README.md) OLDEST to NEWEST"},
			{"sdk/java/README.md", "requires Java OLDEST or newer"},
			{"docs/start/java.md", "Java OLDEST or newer"},
			{"sdk/java/pom.xml", "<maven.compiler.release>OLDEST<"},
		},
		"python": {
			{versionsPage, "(../../sdk/python/README.md) OLDEST to NEWEST"},
			{"sdk/python/README.md", "requires Python OLDEST or newer"},
			{"docs/start/python.md", "Python OLDEST or newer"},
			{"sdk/python/pyproject.toml", `requires-python = ">=OLDEST"`},
			{"sdk/python/pyproject.toml", `"Programming Language :: Python :: NEWEST"`},
		},
		"node": {
			{versionsPage, "Node OLDEST to NEWEST"},
			{"sdk/typescript/README.md", "requires Node OLDEST.3 or newer"},
			{"docs/start/typescript.md", "Node OLDEST.3 or newer"},
			{"sdk/typescript/package.json", `"node": ">=OLDEST.`},
			{".github/workflows/check.yml", "node: (OLDEST, NEWEST)"},
		},
	}

	read := func(path string) string {
		text, err := os.ReadFile(root + "/" + path)
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}

	const series = ` +(\d+(?:\.\d+)?)\S*` // without a patch release
	for runtime, places := range mentions {
		ends := regexp.MustCompile(`(?m)^` + runtime + series + series + `$`).FindStringSubmatch(read(".ci/runtimes"))
		if ends == nil {
			t.Fatalf(".ci/runtimes has no line for %s", runtime)
		}

		versions := strings.NewReplacer("OLDEST", ends[1], "NEWEST", ends[2])
		for _, place := range places {
			if path, want := place[0], versions.Replace(place[1]); !strings.Contains(read(path), want) {
				t.Errorf("%s lacks %q", path, want)
			}
		}
	}
}

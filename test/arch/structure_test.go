package arch

import (
	"path"
	"regexp"
	"strings"
	"testing"
)

// A fix in one library is often needed in the others, so each has the files that the specification lists.
func TestLibrariesHaveTheSameFiles(t *testing.T) {
	const page = "docs/design/libraries/structure.md"
	libraries := []string{
		"sdk/go/internal", "sdk/java/concordat-core/src/main/java/io/github/concordattx/internal", "sdk/python/src/concordat/_internal", "sdk/typescript/src",
	}
	// These are the Java classes whose plain name is that of a public type, in the library or in JDBC.
	javaNames := strings.NewReplacer("IsolationLevels.java", "isolation.java", "SavepointTransaction.java", "savepoint.java")
	normalize := func(file string) string {
		file = strings.TrimSuffix(javaNames.Replace(file), path.Ext(file))
		return strings.NewReplacer("_", "", "-", "").Replace(strings.ToLower(file))
	}

	exists := map[string]bool{}
	var rows [][]string
	for _, s := range sources(t) {
		exists[normalize(s.path)] = true
		if s.path == page {
			rows = regexp.MustCompile("(?m)^\\| (branch|localtx) \\| `(.*)` \\|$").FindAllStringSubmatch(s.text, -1)
		}
	}
	if len(rows) != 2 {
		t.Fatalf("%s has no table of files", page)
	}

	for _, row := range rows {
		for name := range strings.SplitSeq(row[2], "`, `") {
			for _, library := range libraries {
				if file := path.Join(library, row[1], name); !exists[normalize(file)] {
					t.Errorf("%s is missing, although %s lists it", file, page)
				}
			}
		}
	}
}

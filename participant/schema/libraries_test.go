package schema_test

import (
	"fmt"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

var libraries = []string{"go", "java/concordat-core/src/main", "python/src", "typescript/src"}

// search returns the matches of an extended regular expression in the source of a library.
func search(library, pattern string) string {
	matches, _ := exec.Command("grep", "-rhoIE", "--exclude=*_test.go", pattern, "../../sdk/"+library).Output()
	return strings.TrimSpace(string(matches))
}

// PostgreSQL tells a library which side to upgrade only if the library asks for a revision that has all the routines it calls.
// On MySQL, the names of the procedures do that.
func TestLibrariesRequireTheRevisionThatTheyUse(t *testing.T) {
	for _, library := range libraries {
		number := regexp.MustCompile(`\d+`).FindString(search(library, `(const revision|REVISION) = [0-9]+`))
		required, err := strconv.Atoi(number)
		if err != nil || required > pgschema.Current.Revision {
			t.Fatalf("sdk/%s requires the revision %q", library, number)
		}

		revision := 0
		for _, line := range pgschema.Current.Released {
			_, _ = fmt.Sscanf(line, "revision %d", &revision)
			signature, isSignature := strings.CutPrefix(line, "concordat.")
			name, _, _ := strings.Cut(signature, "(")
			if isSignature && revision > required && search(library, `[."'`+"`]"+name+`\b`) != "" {
				t.Errorf("sdk/%s calls %s, and so must require revision %d", library, name, revision)
			}
		}
	}
}

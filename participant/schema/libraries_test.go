package schema_test

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

var createRoutine = regexp.MustCompile(`(?m)^CREATE (?:OR REPLACE )?(?:FUNCTION|PROCEDURE) concordat[._](\w+)`)

func routineNames(source schema.Source) (names []string) {
	for _, match := range createRoutine.FindAllStringSubmatch(source.Routines+source.ServerRoutines["mysql"]+source.ServerRoutines["mariadb"], -1) {
		names = append(names, match[1])
	}
	return names
}

// A database tells a library which side to upgrade only if the library asks for a version that has all the routines it calls.
func TestLibrariesRequireTheSchemaThatTheyUse(t *testing.T) {
	const java = "java/concordat-core/src/main/java/io/github/concordattx/internal/branch/"
	for _, library := range []struct{ dialect, sources, file, constant string }{
		{"pgschema", "go", "go/internal/branch/begin.go", "postgresSchemaVersion"},
		{"myschema", "go", "go/internal/branch/begin.go", "mysqlSchemaVersion"},
		{"pgschema", "java/concordat-core/src/main", java + "Postgres.java", "SCHEMA_VERSION"},
		{"myschema", "java/concordat-core/src/main", java + "Mysql.java", "SCHEMA_VERSION"},
		{"pgschema", "python/src", "python/src/concordat/_internal/branch/postgres.py", "SCHEMA_VERSION"},
		{"myschema", "python/src", "python/src/concordat/_internal/branch/mysql.py", "SCHEMA_VERSION"},
		{"pgschema", "typescript/src", "typescript/src/branch/postgres.ts", "SCHEMA_VERSION"},
		{"myschema", "typescript/src", "typescript/src/branch/mysql.ts", "SCHEMA_VERSION"},
	} {
		text, err := os.ReadFile("../../sdk/" + library.file)
		must(t, err)
		match := regexp.MustCompile(library.constant + ` += (\d+)`).FindSubmatch(text)
		if match == nil {
			t.Fatalf("sdk/%s does not define %s", library.file, library.constant)
		}

		fixture := "v" + string(match[1])
		if fixture == "v1" {
			fixture = withoutList // the earlier form
		}
		required := routineNames(load(library.dialect, fixture))
		current := map[string]schema.Source{"pgschema": pgschema.Current, "myschema": myschema.Current}[library.dialect]
		for _, name := range slices.DeleteFunc(routineNames(current), func(name string) bool { return slices.Contains(required, name) }) {
			if callers, _ := exec.Command("grep", "-rlIE", `[._"']`+name+`\(`, "../../sdk/"+library.sources).Output(); len(callers) > 0 {
				t.Errorf("sdk/%s: raise %s, because that version lacks %s, which is called in %s", library.file, library.constant, name, strings.Fields(string(callers)))
			}
		}
	}
}

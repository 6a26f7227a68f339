package sdk

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// A seededBug replaces a text in a file of the built application, or for Java in a file of the repository.
type seededBug struct{ file, old, new string }

// seededBugs prove the differential test for the other libraries, as faults_test.go does for Go. Each lets a connection
// read the id that another has generated.
var seededBugs = map[string]seededBug{
	"java":       {"sdk/java/concordat-core/src/main/java/io/github/concordattx/internal/localtx/LastValues.java", "text.has(Trait.READS_SEQUENCE)", "false"},
	"python":     {"packages/concordat/_internal/localtx/last_values.py", `"reads-sequence" in traits`, "False"},
	"typescript": {"node_modules/concordat/dist/localtx/last-values.js", `traits.has("reads-sequence")`, "false"},
}

func TestSeededBugsDiffer(t *testing.T) {
	languages := slices.DeleteFunc(languageNames(), func(name string) bool { return name == "go" })
	if len(languages) == 0 || !*all || !selected(Postgres) {
		t.Skip("runs with -all, for Java, Python and TypeScript")
	}

	in := install(t, 1, Postgres)
	for _, language := range languages {
		t.Run(language, func(t *testing.T) {
			target := in.target(t, buildWithBug(t, language, seededBugs[language]), Languages[language].Variants[0].Name, Postgres)
			findDifference(t, target, fault{foundBy: "mixed"})
		})
	}
}

// buildWithBug patches a copy of a language's application, and returns the name by which StartApp knows it.
func buildWithBug(t *testing.T, language string, bug seededBug) string {
	command, err := BuildApp(language)
	must(t, err)
	original, dir := cluster.Program("application-"+language), t.TempDir()
	must(t, Command(original, "cp", "-R", ".", dir))

	from, to := filepath.Join(original, bug.file), filepath.Join(dir, bug.file)
	if language == "java" {
		from, to = filepath.Join(Root(), bug.file), filepath.Join(dir, filepath.Base(bug.file))
	}
	source, err := os.ReadFile(from)
	must(t, err)
	if strings.Count(string(source), bug.old) != 1 {
		t.Fatalf("%s must contain %q once", bug.file, bug.old)
	}
	must(t, os.WriteFile(to, []byte(strings.Replace(string(source), bug.old, bug.new, 1)), 0o644))
	if language == "java" { // the application's classes precede the library's in the class path
		must(t, Command(filepath.Join(dir, "boot4/target"), "javac", "-proc:none", "-cp", "dependency/*", "-d", "classes", to))
	}

	var patched []string
	for _, argument := range command {
		patched = append(patched, strings.ReplaceAll(argument, original, dir))
	}
	name := t.Name() + "/" + language
	Builds.Store(name, func() ([]string, error) { return patched, nil })
	return name
}

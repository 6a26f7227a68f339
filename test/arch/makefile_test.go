package arch

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// make treats a phony target without a rule as done, so `make check` would pass without its tests.
func TestPhonyTargetsHaveRules(t *testing.T) {
	text, err := os.ReadFile(root + "/Makefile")
	if err != nil {
		t.Fatal(err)
	}
	for target := range strings.FieldsSeq(string(regexp.MustCompile(`(?m)^\.PHONY:(.*)$`).FindSubmatch(text)[1])) {
		if !strings.Contains(string(text), "\n"+target+":") {
			t.Errorf("the target %s has no rule", target)
		}
	}
}

// Every target of make, and every part of the soak, that a page or a message quotes exists.
func TestQuotedTargetsExist(t *testing.T) {
	all := sources(t)
	var definitions string
	for _, s := range all {
		if filepath.Base(s.path) == "Makefile" || s.path == ".ci/soak" || s.path == ".ci/bench" {
			definitions += s.text
		}
	}

	quoted := regexp.MustCompile("[`']make ([a-z][a-z.-]*)(?: PARTS=([a-z-]+))?")
	for _, s := range all {
		for _, m := range quoted.FindAllStringSubmatch(s.text, -1) {
			target, part := m[1], m[2]
			if !strings.Contains(definitions, "\n"+target+":") {
				t.Errorf("%s: there is no target %s", s.path, target)
			}
			isGroup := strings.Contains(definitions, "\n"+part+"=")
			if part != "" && !isGroup && !strings.Contains(definitions, "\npart_"+part+"()") {
				t.Errorf("%s: make %s has no part %s", s.path, target, part)
			}
		}
	}
}

// A group selects exactly the tests that join it. Whatever would make it select others must make go test fail.
func TestGroupsSelectTheirTests(t *testing.T) {
	test := func(name string, lines ...string) string {
		return "func " + name + "(t *testing.T) {\n\t" + strings.Join(lines, "\n\t") + "\n}\n"
	}
	const slow, race = "testgroup.Slow(t)", "testgroup.Race(t)"
	plain := test("TestA", slow, race) + test("TestAB") + test("TestC", race)

	for _, c := range []struct{ groups, source, want string }{
		{"Slow", plain, "^(TestA)$"},
		{"Slow,Race", plain, "^(TestA|TestC)$"},
		{"Slow", plain + test("TestA", slow), "^(TestA)$"},
		{"Slow,Misspelled", plain, "(no test calls testgroup.Misspelled"},
		{"Slow", plain + test("TestA"), "(only some tests named TestA"},
		{"Slow", plain + test("helper", slow), "(call testgroup.Slow directly"},
		{"Slow", plain + test("TestD", "if testing.Short() {", "\t"+slow, "}"), "(call testgroup.Slow directly"},
	} {
		dir := t.TempDir()
		if err := os.WriteFile(dir+"/a_test.go", []byte(c.source), 0o644); err != nil {
			t.Fatal(err)
		}

		out, err := exec.Command(root+"/.ci/testgroup", c.groups, dir).Output()
		_, malformed := regexp.Compile(string(out))
		if !strings.HasPrefix(string(out), c.want) || (err != nil) != (malformed != nil) {
			t.Errorf("%s in\n%s\ngives %q (%v), want %q", c.groups, c.source, out, err, c.want)
		}
	}
}

// Some commands name the one test or subtest that their flags are for. They must fail if it is renamed.
func TestEmptySelectionFails(t *testing.T) {
	for pattern, wantPass := range map[string]bool{"TestA/kept": true, "TestA/renamed": false} {
		dir := t.TempDir()
		for name, text := range map[string]string{
			"go.mod":    "module a",
			"a_test.go": `package a; import "testing"; func TestA(t *testing.T) { t.Run("kept", func(*testing.T) {}) }`,
		} {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
				t.Fatal(err)
			}
		}

		out, err := exec.Command(root+"/.ci/selected", "go", "test", "-C", dir, "-vet=off", "-run", pattern, ".").CombinedOutput()
		if passed := err == nil; passed != wantPass {
			t.Errorf("-run %s: %v\n%s", pattern, err, out)
		}
	}
}

// A failure in the middle of a part must neither be lost nor stop the soak.
func TestSoakContinuesAfterAFailure(t *testing.T) {
	// This stand-in for the go command lists two packages, and fails the fuzz targets of the first.
	const fakeGo = `#!/bin/sh
case "$*" in
list*) echo "$PWD/fsm"; echo "$PWD/internal/kvop" ;;
*./fsm*) exit 1 ;;
*) echo "passed: $*" ;;
esac`
	dir := t.TempDir()
	if err := os.WriteFile(dir+"/go", []byte(fakeGo), 0o755); err != nil {
		t.Fatal(err)
	}

	soak := exec.Command(root + "/.ci/soak")
	soak.Env = []string{"PATH=" + os.Getenv("PATH"), "GO=" + dir + "/go", "LOGS=" + dir, "TEST_SEED=7", "PARTS=fuzz fuzz-http"}
	out, err := soak.CombinedOutput()
	if err == nil {
		t.Error("the soak reports success")
	}
	for _, want := range []string{`passed: .*internal/kvop`, `FAIL +fuzz +\d+m\d+s .*/fuzz.log`, `ok +fuzz-http`, `SEED=7 PARTS='fuzz'`} {
		if !regexp.MustCompile(want).Match(out) {
			t.Errorf("the output lacks %q:\n%s", want, out)
		}
	}
}

// The variants take turns in the short soak, and a week of consecutive seeds must leave out none of them.
func TestSevenShortSoaksRunEverySuite(t *testing.T) {
	script, err := os.ReadFile(root + "/.ci/soak")
	if err != nil {
		t.Fatal(err)
	}

	runs := map[string]int{}
	for seed := 100; seed < 107; seed++ {
		soak := exec.Command(root + "/.ci/soak")
		soak.Env = []string{"PATH=" + os.Getenv("PATH"), fmt.Sprint("TEST_SEED=", seed), "SHORT=1", "LIST=1"}
		out, err := soak.Output()
		if err != nil {
			t.Fatal(err)
		}
		for _, part := range strings.Fields(string(out)) {
			runs[part]++
		}
	}

	for _, match := range regexp.MustCompile(`(?m)^part_([\w-]+)\(`).FindAllSubmatch(script, -1) {
		part := string(match[1])
		if onlyInFull := part == "test" || part == "fuzz"; runs[part] == 0 && !onlyInFull {
			t.Errorf("no short soak runs the part %s", part)
		}
	}
	if runs["chaos"] != 7 || runs["java"] != 1 {
		t.Errorf("want chaos every night and java once, got %v", runs)
	}
}

// The gate runs every part, although some fail, and ends with each one's result and time.
func TestGateContinuesAfterAFailure(t *testing.T) {
	// This stand-in for the make that runs each part fails two of them.
	dir := t.TempDir()
	if err := os.WriteFile(dir+"/make", []byte("#!/bin/sh\ntest $1 != demo -a $1 != race\n"), 0o755); err != nil {
		t.Fatal(err)
	}

	gate := exec.Command("make", "-C", root, "gate", "MAKE="+dir+"/make")
	gate.Env = []string{"PATH=" + os.Getenv("PATH"), "LOGS=" + dir}
	out, err := gate.CombinedOutput()
	if err == nil {
		t.Error("the gate reports success")
	}
	for _, want := range []string{`FAIL +demo +\d+m\d+s .*/demo.log`, `ok +test +\d+m\d+s`, `FAIL +race`, `ok +test-console`, `SEED=1 demo race\n`} {
		if !regexp.MustCompile(want).Match(out) {
			t.Errorf("the output lacks %q:\n%s", want, out)
		}
	}
}

// Only a change of pages, or within one library, may leave out parts of the gate.
func TestAffectedParts(t *testing.T) {
	script, err := filepath.Abs(root + "/.ci/affected")
	if err != nil {
		t.Fatal(err)
	}
	const commitFiles = `git init -q; mkdir -p fsm test/failover
		echo '"../pages/protocol.md"' >fsm/a_test.go; echo '"pages/" + "backup" + ".md"' >test/failover/a_test.go
		git add .; git commit -q -m base
		for file in $FILES; do mkdir -p "$(dirname $file)"; touch $file; done
		git add .; git commit -q --allow-empty -m change`

	for files, want := range map[string]string{
		"sdk/java/pom.xml test/sdk/apps/java/pom.xml CHANGELOG.md": "test lint test-databases test-java test-scanners",
		"sdk/go/doc.go":                                "every part",
		"sdk/java/pom.xml sdk/python/Makefile":         "every part",
		"sdk/java/pom.xml test/sdk/java_cases_test.go": "every part",
		"CHANGELOG.md pages/unread.md":                 "test-arch",
		"other/backup.md":                              "test-arch",
		"other/protocol.md":                            "test-arch",
		"pages/protocol.md":                            "test test-arch",
		"pages/backup.md":                              "test-arch test-databases",
		"pages/unread.md fsm/run.go":                   "every part",
		"":                                             "every part",
	} {
		cmd := exec.Command("sh", "-ec", commitFiles+`; "$0" HEAD~ every part`, script)
		cmd.Dir = t.TempDir()
		cmd.Env = []string{
			"PATH=" + os.Getenv("PATH"), "FILES=" + files,
			"GIT_AUTHOR_NAME=test", "GIT_COMMITTER_NAME=test", "EMAIL=test@example.com",
		}
		out, err := cmd.Output()
		if got := strings.Join(strings.Fields(string(out)), " "); err != nil || got != want {
			t.Errorf("a change of %q runs %q (%v), want %q", files, got, err, want)
		}
	}
}

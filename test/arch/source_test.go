// Package arch holds the tests of the repository's structure: which package
// may import which, how long files and functions get, what names and words are
// not used, and what stands at the top. docs/architecture.md has the map.
package arch

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"
)

const root = "../.."

// source is one file of the repository.
type source struct {
	path, text string
	set        *token.FileSet
	file       *ast.File // of a Go file
}

func newSource(t *testing.T, path, text string) *source {
	t.Helper()
	s := &source{path: path, text: text, set: token.NewFileSet()}
	if strings.HasSuffix(path, ".go") {
		var err error
		if s.file, err = parser.ParseFile(s.set, path, text, parser.ParseComments); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

func (s *source) test() bool { return strings.HasSuffix(s.path, "_test.go") }

func (s *source) line(n ast.Node) int { return s.set.Position(n.Pos()).Line }

// sources are the files that git knows or would add, without generated ones and test data.
func sources(t *testing.T) (list []*source) {
	t.Helper()
	out, err := exec.Command("git", "-C", root, "ls-files", "--cached", "--others", "--exclude-standard").Output()
	if err != nil {
		t.Fatal(err)
	}
	for name := range strings.Lines(string(out)) {
		name = strings.TrimSpace(name)
		text, err := os.ReadFile(root + "/" + name)
		if err != nil || strings.Contains(name, "testdata/") { // git still knows a file that was removed
			continue
		}
		if s := newSource(t, name, string(text)); s.file == nil || !ast.IsGenerated(s.file) {
			list = append(list, s)
		}
	}
	return list
}

// checks return what is wrong with a file. Each has a bad example, which it must find.
var checks = map[string]struct {
	find func(s *source) []string
	path string // of the example
	bad  string
}{
	"unfinished": {unfinished, "a.md", "TO" + "DO: later"},
	"a folder that could hold anything": {func(s *source) []string {
		emptyNames := []string{"util", "utils", "common", "helper", "helpers", "misc", "base", "shared", "lib", "stuff"}
		return slices.DeleteFunc(strings.Split(path.Dir(s.path), "/"), func(n string) bool { return !slices.Contains(emptyNames, n) })
	}, "rpc/util/a.go", "package util"},
	"too long":                   {tooLong, "a.go", "package a\nfunc f() {\n" + strings.Repeat("\tf()\n", 70) + "}"},
	"sleeps instead of waiting":  {sleeps, "a_test.go", "package a\nimport \"time\"\nfunc f() { for { time.Sleep(1) } }"},
	"measured by the wall clock": {wallClock, "node/a.go", "package a\nimport \"time\"\nvar _ = time.Now().UnixNano()"},
	"does not belong at the top": {func(s *source) []string {
		top := strings.Fields("main.go main_test.go cluster docs fsm node participant rpc test go.mod go.sum Makefile README.md CHANGELOG.md LICENSE")
		if name, _, _ := strings.Cut(s.path, "/"); !strings.HasPrefix(name, ".") && !slices.Contains(top, name) {
			return []string{name}
		}
		return nil
	}, "notes.md", ""},
}

func TestSources(t *testing.T) {
	all := sources(t)
	if len(all) < 100 {
		t.Fatalf("only %d files found", len(all))
	}
	for name, check := range checks {
		if len(check.find(newSource(t, check.path, check.bad))) != 1 {
			t.Errorf("%s: the check does not find its example", name)
		}
		for _, s := range all {
			for _, what := range check.find(s) {
				t.Errorf("%s: %s: %s", s.path, name, what)
			}
		}
	}
}

// unfinishedWords are written in two parts so that this file does not have the words.
var unfinishedWords = regexp.MustCompile(`\b(TO` + `DO|FIX` + `ME|X` + `XX)\b`)

func unfinished(s *source) []string { return unfinishedWords.FindAllString(s.text, -1) }

// tooLong finds long files and functions. A test function may hold a table of cases. The
// programs of the booking example are short, as their README promises, and not dense.
func tooLong(s *source) (found []string) {
	lines := strings.Split(s.text, "\n")
	if example, _ := path.Match("docs/examples/booking/*/main.go", s.path); example {
		dense := slices.ContainsFunc(lines, func(line string) bool { return utf8.RuneCountInString(line) > 140 })
		if len(lines) > 100 || dense {
			found = append(found, fmt.Sprintf("%d lines for an example, or more than 140 columns", len(lines)))
		}
	}
	if s.file == nil {
		return found
	}
	if len(lines) > 700 {
		found = append(found, fmt.Sprintf("%d lines", len(lines)))
	}
	limit := 70
	if s.test() {
		limit = 120
	}
	for _, d := range s.file.Decls {
		if f, ok := d.(*ast.FuncDecl); ok {
			if n := s.set.Position(f.End()).Line - s.line(f) + 1; n > limit {
				found = append(found, fmt.Sprintf("%s has %d lines", f.Name.Name, n))
			}
		}
	}
	return found
}

// sleeps finds calls of time.Sleep in a test, except in a loop that compares times or asks
// a context, and with a comment that says what they pace. With testing/synctest time is
// virtual, and a sleep is exact.
func sleeps(s *source) (found []string) {
		if !s.test() || strings.Contains(s.text, `"testing/synctest"`) {
		return nil
	}
	lines := strings.Split(s.text, "\n")
	ast.Inspect(s.file, func(n ast.Node) bool {
		if loop, ok := n.(*ast.ForStmt); ok {
			deadline := false
			ast.Inspect(loop, func(n ast.Node) bool {
				selector, ok := n.(*ast.SelectorExpr)
				deadline = deadline || ok && slices.Contains([]string{"After", "Before", "Err"}, selector.Sel.Name) && fmt.Sprint(selector.X) != "time"
				return true
			})
			return !deadline
		}
		if selector, ok := n.(*ast.SelectorExpr); ok && selector.Sel.Name == "Sleep" && fmt.Sprint(selector.X) == "time" && !strings.Contains(lines[s.line(n)-1], "// paces") {
			found = append(found, fmt.Sprintf("line %d", s.line(n)))
		}
		return true
	})
	return found
}

// wallClock finds moments that become numbers. The wall clock is for people to read: what is
// measured is measured by the monotonic one (P11); entries are stamped by cluster.Config.Wall.
func wallClock(s *source) (found []string) {
	shown := []string{
		"cluster/propose.go",       // the stamp of an entry
		"node/metrics.go",          // when a leadership was established, as a metric
		"node/api/transactions.go", // min_age of a list, against such stamps
		"participant/tcc/sign.go",  // the stamp of a signature, which the service compares with its clock
	}
	if s.file == nil || s.test() || strings.HasPrefix(s.path, "test/") || slices.Contains(shown, s.path) {
		return nil
	}
	ast.Inspect(s.file, func(n ast.Node) bool {
		if call, ok := n.(*ast.CallExpr); ok && len(call.Args) == 0 {
			if f, ok := call.Fun.(*ast.SelectorExpr); ok && strings.HasPrefix(f.Sel.Name, "Unix") {
				found = append(found, fmt.Sprintf("line %d: %s", s.line(n), f.Sel.Name))
			}
		}
		return true
	})
	return found
}

var (
	codeSpan   = regexp.MustCompile("`([^`\n]+)`")
	testName   = regexp.MustCompile(`\bTest[A-Z]\w*`)
	identifier = regexp.MustCompile(`^([A-Za-z]\w*\.)?[A-Za-z]\w*$`)
)

// TestDocsNameWhatExists checks that renames reach the documents: every file, package,
// type, function and test that they name exists.
func TestDocsNameWhatExists(t *testing.T) {
	exists := map[string]bool{}
	for _, s := range sources(t) {
		if s.file == nil {
			continue
		}
		for name := s.path; name != "."; name = path.Dir(name) {
			exists[name], exists[path.Base(name)] = true, true
		}
		ast.Inspect(s.file, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.TypeSpec:
				exists[n.Name.Name] = true
			case *ast.FuncDecl:
				exists[n.Name.Name] = true
				if n.Recv != nil {
					receiver := fmt.Sprint(n.Recv.List[0].Type)
					if star, ok := n.Recv.List[0].Type.(*ast.StarExpr); ok {
						receiver = fmt.Sprint(star.X)
					}
					exists[receiver+"."+n.Name.Name] = true
				}
			}
			return true
		})
	}
	missing := func(text string) (list []string) {
		names := testName.FindAllString(text, -1)
		for _, m := range codeSpan.FindAllStringSubmatch(text, -1) {
			if strings.HasSuffix(m[1], ".go") || identifier.MatchString(m[1]) {
				names = append(names, m[1])
			}
		}
		return slices.DeleteFunc(names, func(name string) bool { return exists[name] })
	}
	for document, from := range map[string]string{"architecture.md": "## A transaction", "glossary.md": "| term |", "protocol.md": "## Where each rule is"} {
		b, err := os.ReadFile(root + "/docs/" + document)
		_, text, found := strings.Cut(string(b), from)
		if !found {
			t.Fatalf("docs/%s has no section %q: %v", document, from, err)
		}
		text, _, _ = strings.Cut(text, "## What breaks without it")
		for _, name := range missing(text) {
			t.Errorf("docs/%s names %s, which does not exist", document, name)
		}
	}
	if len(missing("`node/gone.go` `noSuchFunction` TestGone")) != 3 {
		t.Error("the check does not find what is missing")
	}
}

const module = "github.com/concordat-tx/concordat"

// below says what each part of the repository may import beside itself. main, test
// and node/cli see everything.
var below = map[string][]string{
	"fsm":         {},
	"cluster":     {"fsm"},
	"rpc":         {"fsm"},
	"participant": {"rpc", "fsm"},
	"node":        {"fsm", "cluster", "rpc"},
	"docs":        {"rpc", "participant"}, // examples: what the services of others need
}

// shared are the packages below participant that are no kind: what the kinds for SQL databases have in common,
// and the store of those that keep a journal of their own.
var shared = []string{"participant/sqlbranch", "participant/statements", "participant/store"}

// forbidden says why package from may not import package to, both relative to
// the module ("" is main); it is empty if it may.
func forbidden(from, to string) string {
	in := func(path, dir string) bool { return path == dir || strings.HasPrefix(path, dir+"/") }
	layer, _, _ := strings.Cut(from, "/")
	target, _, _ := strings.Cut(to, "/")
	kind := func(path string) string { return strings.Split(path+"/", "/")[1] }
	switch {
	case to == "":
		return "main is imported by nothing"
	case in(to, "node/cli") && from != "" && !in(from, "node/cli"):
		return "only main imports the commands"
	case from == "", layer == "test", in(from, "node/cli"):
		return ""
	case target == "test":
		return "tests are imported by nothing"
	case in(to, "fsm/fsmpb") && (layer == "rpc" || layer == "participant"):
		return "the log's format is kept apart from the wire's"
	case from == "participant" && target == "participant":
		return "the runtime does not know the kinds of participants"
	case layer == "participant" && target == "participant" && to != "participant" && kind(from) != kind(to) && !slices.Contains(shared, to):
		return "one kind of participant does not import another"
	case layer != target && !slices.Contains(below[layer], target):
		return "imports point one way: " + layer + " may import " + strings.Join(below[layer], ", ") + " only"
	}
	return ""
}

func TestImportsPointOneWay(t *testing.T) {
	cmd := exec.Command("go", "list", "-e", "-f", `{{.ImportPath}} {{join .Imports " "}}`, "./...")
	cmd.Dir = root
	out, err := cmd.Output()
	if err != nil {
		t.Fatal(err)
	}
	relative := func(path string) string { return strings.TrimPrefix(strings.TrimPrefix(path, module), "/") }
	packages := strings.Split(strings.TrimSpace(string(out)), "\n")
	for _, line := range packages {
		paths := strings.Fields(line)
		for _, path := range paths[1:] {
			if strings.HasPrefix(path, module) {
				if why := forbidden(relative(paths[0]), relative(path)); why != "" {
					t.Errorf("%s imports %s: %s", paths[0], path, why)
				}
			}
		}
	}
	if len(packages) < 8 {
		t.Errorf("only %d packages listed", len(packages))
	}
}

func TestImportRules(t *testing.T) {
	for line, allowed := range map[string]bool{
		"test/e2e cluster": true, "node/cli participant/kv": true, "cluster fsm/fsmpb": true, "rpc/kvop rpc/pb": true, "participant/kv participant": true,
		"participant/kv/lock participant/kv": true, "participant/postgres participant/sqlbranch": true, "participant/kv participant/store": true, "node node/twophase": true,
		"docs/examples/booking/seats participant/postgres": true,
		"fsm rpc": false, "cluster rpc/pb": false, "rpc cluster": false, "rpc fsm/fsmpb": false, "participant cluster": false, "participant participant/kv": false,
		"participant/sqlbranch participant/postgres": false, "participant/store participant/kv": false, "participant/kv participant/postgres": false, "node participant/kv": false, "node node/cli": false,
		"test/e2e node/cli": false, "node test/e2e": false, "docs/examples/booking/seats node/local": false, "elsewhere fsm": false,
	} {
		from, to, _ := strings.Cut(line, " ")
		if why := forbidden(from, to); (why == "") != allowed {
			t.Errorf("%s imports %s: allowed should be %v, says %q", from, to, allowed, why)
		}
	}
}

// Package arch tests the structure of the repository: the direction of imports, the size of
// files and functions, and that documents name only code that exists. docs/design/architecture.md has the map.
package arch

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/scanner"
	"go/token"
	"os"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/concordat-tx/concordat/test/support/skip"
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

// parsed is the result of the first call of sources. The tests of this package do not run in parallel.
var parsed []*source

// sources returns the files that git tracks or would add, except generated files, pictures and test data.
func sources(t *testing.T) (list []*source) {
	t.Helper()
	if parsed != nil {
		return slices.Clone(parsed)
	}

	if exec.Command("git", "-C", root, "rev-parse").Run() != nil {
		skip.IfMissing(t, &skip.Missing{What: "git, to list the files", Advice: "run the test in a clone, or run 'git init'"})
	}
	out, err := exec.Command("git", "-C", root, "ls-files", "--cached", "--others", "--exclude-standard").Output()
	if err != nil {
		t.Fatal(err)
	}
	for name := range strings.Lines(string(out)) {
		name = strings.TrimSpace(name)
		text, err := os.ReadFile(root + "/" + name)
		if err != nil || strings.Contains(name, "testdata/") || path.Ext(name) == ".png" { // git still knows a file that was removed
			continue
		}
		if s := newSource(t, name, string(text)); s.file == nil || !ast.IsGenerated(s.file) {
			list = append(list, s)
		}
	}
	parsed = slices.Clone(list)
	return list
}

// checks each return the problems of a file. Each must detect its bad example.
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
	"test code in the product": {func(s *source) []string {
		if s.file == nil || s.test() || strings.HasPrefix(s.path, "test/") {
			return nil
		}
		return testHooks.FindAllString(s.text, 1)
	}, "fsm/a.go", "package a // failpoint"},
	"too long":                   {tooLong, "a.go", "package a\nfunc f() {\n" + strings.Repeat("\tf()\n", 70) + "}"},
	"sleeps instead of waiting":  {sleeps, "a_test.go", "package a\nimport \"time\"\nfunc f() { for { time.Sleep(1) } }"},
	"measured by the wall clock": {wallClock, "node/a.go", "package a\nimport \"time\"\nvar _ = time.Now().UnixNano()"},
	"random without test/support/seed": {func(s *source) []string {
		if !s.test() && !strings.HasPrefix(s.path, "test/") || strings.HasPrefix(s.path, "test/bench/") || s.path == "test/support/cluster/cluster.go" { // addresses must differ between processes
			return nil
		}
		return regexp.MustCompile(`\brand\.(N|Int\w*|Uint\w*|Float\d+|Perm|Shuffle)\(`).FindAllString(s.text, 1)
	}, "a_test.go", "package a\nvar _ = rand." + "IntN(2)"},
	"does not belong at the top": {func(s *source) []string {
		top := strings.Fields("cluster cmd deploy docs fsm internal node participant rpc sdk test go.mod go.sum Makefile README.md CHANGELOG.md LICENSE")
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

var testHooks = regexp.MustCompile(`mutant|failpoint`)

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
	if len(lines) > 800 {
		found = append(found, fmt.Sprintf("%d lines", len(lines)))
	}
	limit := 70
	if s.test() {
		limit = 120
	}
	for _, d := range s.file.Decls {
		if f, ok := d.(*ast.FuncDecl); ok {
			if n := codeLines(s.text[s.set.Position(f.Pos()).Offset:s.set.Position(f.End()).Offset]); n > limit {
				found = append(found, fmt.Sprintf("%s has %d lines of code", f.Name.Name, n))
			}
		}
	}
	return found
}

// codeLines counts the lines of Go source on which a token starts. Blank lines and comments make a function easier
// to read, so they do not count against it.
func codeLines(text string) int {
	file := token.NewFileSet().AddFile("", -1, len(text))
	var tokens scanner.Scanner
	tokens.Init(file, []byte(text), nil, 0) // this mode skips comments

	lines := map[int]bool{}
	for pos, kind, _ := tokens.Scan(); kind != token.EOF; pos, kind, _ = tokens.Scan() {
		lines[file.Line(pos)] = true
	}
	return len(lines)
}

func TestOnlyCodeMakesAFunctionLong(t *testing.T) {
	const paragraph = "\n// A reason.\n/* Another\none. */\nf() // and a third\n"
	for statements, want := range map[int]int{68: 0, 69: 1} {
		s := newSource(t, "a.go", "package a\nfunc f() {\n"+strings.Repeat(paragraph, statements)+"}")
		if found := tooLong(s); len(found) != want {
			t.Errorf("%d statements: found %q, want %d problems", statements, found, want)
		}
	}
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

// wallClock finds conversions to Unix time. Durations must use the monotonic clock (P11).
func wallClock(s *source) (found []string) {
	shown := []string{
		"cluster/propose.go",                           // the stamp of an entry
		"cluster/recover.go",                           // a lower bound for the first index of a new generation
		"node/internal/coordinator/dbwatch/check.go",   // the time of a watermark, for display
		"node/internal/coordinator/deadlocks/graph.go", // the age of a transaction, which only picks the victim of a deadlock
		"node/metrics.go",                              // when a leadership was established, as a metric
		"node/internal/api/transactions.go",            // min_age of a list, against such stamps
		"participant/tcc/sign.go",                      // the stamp of a signature, which the service compares with its clock
		"sdk/go/internal/wire/signing.go",              // the expiry of a transaction header, likewise
		"sdk/go/internal/branch/prepare.go",            // the end of a watch, which the database compares with its clock
		// the expiry of tokens and certificates, which is a date
		"node/internal/api/access.go", "rpc/access/caller.go", "rpc/access/policy.go", "rpc/access/token.go",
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
	identifier = regexp.MustCompile(`^([A-Za-z]\w*\.)?[A-Za-z][A-Za-z0-9]*$`)
	repoPath   = regexp.MustCompile(`^(node|fsm|participant|rpc|internal|cluster|cmd|deploy|test|docs)/[\w./-]+$`)
)

// TestDocsNameWhatExists checks that renames reach the documents: every file, package,
// type, function and test that they name exists.
func TestDocsNameWhatExists(t *testing.T) {
	// These are request fields, errors of hashicorp/raft and a program.
	exists := map[string]bool{"since": true, "timeout": true, "ErrLeadershipLost": true, "ErrRaftShutdown": true, "strace": true}
	for _, s := range sources(t) {
		for name := s.path; name != "."; name = path.Dir(name) {
			exists[name] = true
			exists[path.Base(name)] = true
		}
		if s.file == nil {
			continue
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
			if strings.HasSuffix(m[1], ".go") || repoPath.MatchString(m[1]) || identifier.MatchString(m[1]) {
				names = append(names, m[1])
			}
		}
		return slices.DeleteFunc(names, func(name string) bool { return exists[name] })
	}
	for _, document := range []string{"design/architecture.md", "design/terms.md", "design/protocol.md", "design/testing.md", "CONTRIBUTING.md"} {
		text, err := os.ReadFile(root + "/docs/" + document)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range missing(string(text)) {
			t.Errorf("docs/%s names %s, which does not exist", document, name)
		}
	}
	if len(missing("`node/gone.go` `noSuchFunction` TestGone")) != 3 {
		t.Error("the check does not find what is missing")
	}
}

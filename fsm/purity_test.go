package fsm

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// pureImports cannot introduce clocks, randomness, goroutines or I/O. From package time, only pureTime is
// allowed.
var pureImports = []string{
	"bufio", "bytes", "cmp", "crypto/sha256", "encoding/binary", "encoding/hex", "errors", "fmt", "hash/crc32", "io", "maps", "math", "slices", "sort", "strconv",
	"strings", "time", "google.golang.org/protobuf/encoding/protowire", "google.golang.org/protobuf/proto", "github.com/concordat-tx/concordat/fsm/fsmpb",
}

var pureTime = []string{"Duration", "Millisecond", "Second", "Minute", "Hour"}

// impurity describes how a syntax node could make replicas diverge, or returns "". TestReplicasAgree detects
// dependence on map order.
func impurity(n ast.Node) string {
	switch n := n.(type) {
	case *ast.ImportSpec:
		if path, _ := strconv.Unquote(n.Path.Value); n.Name != nil || !slices.Contains(pureImports, path) {
			return "import " + path
		}
	case *ast.GoStmt, *ast.SelectStmt, *ast.ChanType:
		return "concurrency"
	case *ast.SelectorExpr:
		if pkg, ok := n.X.(*ast.Ident); ok && pkg.Name == "time" && !slices.Contains(pureTime, n.Sel.Name) {
			return "time." + n.Sel.Name
		}
	case *ast.BasicLit:
		if strings.Contains(n.Value, "%p") {
			return "an address as text"
		}
	}
	return ""
}

func impurities(t *testing.T, name string, source any) (found []string) {
	t.Helper()
	files := token.NewFileSet()
	f, err := parser.ParseFile(files, name, source, 0)
	must(t, err)
	ast.Inspect(f, func(n ast.Node) bool {
		if what := impurity(n); what != "" {
			found = append(found, files.Position(n.Pos()).String()+": "+what)
		}
		return true
	})
	return found
}

func TestPackageIsPure(t *testing.T) {
	names, err := fs.Glob(os.DirFS("."), "*.go")
	if err != nil || len(names) < 10 {
		t.Fatal(names, err)
	}
	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		for _, what := range impurities(t, name, nil) {
			t.Error(what)
		}
	}
	for want, source := range map[string]string{
		"time.Now": "import \"time\"\nvar f = time.Now", "import t": "import t \"time\"", "import math/rand": "import \"math/rand\"",
		"concurrency": "func f() { go f() }", "an address": "var s = \"%p\"",
	} {
		if found := strings.Join(impurities(t, "sample.go", "package fsm\n"+source), " "); !strings.Contains(found, want) {
			t.Errorf("%q was not found, only %q", want, found)
		}
	}
}

// Package harness starts clusters, databases and the test applications of the libraries, and sends scripts to those.
// test/sdk/README.md specifies the applications. It is not public: its API may change in any release.
//
//	func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }
//
//	func TestX(t *testing.T) {
//		server := harness.StartServer(t, harness.Postgres)
//		a, b := server.NewDatabase(t, "a"), server.NewDatabase(t, "b")
//		s := harness.Start(t, localcluster.Config{Nodes: 3}, a, b)
//		app := s.StartApp(t, "go", "gorm+gin", harness.Pools{A: a.Pool(16), B: b.Pool(16), Strict: a.Pool(1)})
//		response, err := app.Post(ctx, "/run", nil, harness.Transaction(harness.Add("a", 1, -10), app.Call(harness.Add("b", 1, 10))))
//		s.Audit(t)
//	}
package harness

import (
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/test/support/cluster"
)

// Languages has the test application of each library.
var Languages = map[string]Language{}

// Language describes the test application of one library.
type Language struct {
	// Build installs the library and the application in the empty directory dir. It returns the command that starts
	// the application. The command must be the application's process, not its parent: tests send it signals.
	Build    func(dir string) (command []string, err error)
	Variants []Variant
	// Skip applies to all variants.
	Skip Skip
	// Cases are added to those of the suite.
	Cases []Case
}

// Variant is a database access, a web framework and an HTTP client.
type Variant struct {
	Name string
	// Main variants run without -all. Another variant then runs only the cases that no main variant can run.
	Main bool
	On   []Engine
	// Only limits a variant with another transport than HTTP to the cases whose names match one of these patterns, as for
	// path.Match. With -all it runs all of them, also those with Once, because the transport carries the protocol.
	Only []string
	Skip Skip
}

// Skip maps a pattern of case names, as for path.Match, to the reason why these cases cannot apply.
type Skip map[string]string

// Reason returns why a case is skipped, or "".
func (s Skip) Reason(name string) string {
	for pattern, reason := range s {
		if matched, _ := path.Match(pattern, name); matched {
			return reason
		}
	}
	return ""
}

// Main builds concordat, runs the tests and returns their exit status.
func Main(m *testing.M) int {
	return cluster.Main(m, func(dir string) error {
		return GoBuild(".", "./cmd/concordat", filepath.Join(dir, "concordat"), "-buildvcs=true")
	})
}

// GoBuild builds a main package of a module. Unlike 'go build', 'go run' keeps the linked program in the build cache.
func GoBuild(module, pkg, program string, flags ...string) error {
	return Command(module, "go", slices.Concat([]string{"run", "-exec", "cp"}, flags, []string{pkg, program})...)
}

// Root returns the top directory of the repository.
var Root = sync.OnceValue(func() string {
	dir, _ := os.Getwd()
	for ; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "test", "sdk", "go.mod")); err == nil {
			return dir
		}
	}
	panic("the working directory is outside the repository")
})

// Command runs a program in dir, which may be relative to Root. Its error has the program's output.
func Command(dir, program string, args ...string) error {
	cmd := exec.Command(program, args...)
	if cmd.Dir = dir; !filepath.IsAbs(dir) {
		cmd.Dir = filepath.Join(Root(), dir)
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", cmd, err, out)
	}
	return nil
}

var Builds sync.Map // by language

// BuildApp builds a language's application, once in each test binary.
func BuildApp(language string) ([]string, error) {
	once, _ := Builds.LoadOrStore(language, sync.OnceValues(func() ([]string, error) {
		l, ok := Languages[language]
		if !ok {
			return nil, fmt.Errorf("no language %q is registered", language)
		}
		dir := cluster.Program("application-" + language)
		if err := os.Mkdir(dir, 0o755); err != nil {
			return nil, err
		}
		return l.Build(dir)
	}))
	return once.(func() ([]string, error))()
}

package arch

import (
	"flag"
	"fmt"
	"go/ast"
	"go/doc"
	"go/token"
	"go/types"
	"os"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "rewrite api.txt and the packages' upgrade level, and add new files to frozen.sha256")

// public are the packages that users import, apart from the protos in rpc/pb. Those for participants are unstable.
var public = []string{
	"sdk/go", "sdk/go/adapter", "sdk/go/concordatpgx", "sdk/go/concordatgrpc", "sdk/go/concordatotel", "sdk/go/concordatgin",
	"sdk/go/concordatecho", "sdk/go/concordatecho5",
	"participant", "participant/postgres", "participant/mysql", "participant/kv", "participant/tcc",
	"participant/resource", "participant/conformance",
}

// mayBeMentioned reports whether a public signature may have the types of a package.
func mayBeMentioned(importPath string) bool {
	if dir, own := strings.CutPrefix(importPath, module+"/"); own {
		return dir == "rpc/pb" || slices.Contains(public, dir)
	}
	host, _, _ := strings.Cut(importPath, "/")
	return !strings.Contains(host, ".") || strings.HasPrefix(importPath, "github.com/jackc/pgx/") ||
		importPath == "google.golang.org/grpc" || importPath == "go.opentelemetry.io/otel/trace" ||
		importPath == "github.com/gin-gonic/gin" || strings.HasPrefix(importPath, "github.com/labstack/echo/")
}

// api collects the exported names of packages: declarations, methods and fields.
type api struct {
	all      []*source
	lines    []string // one for each name
	problems []string
}

// files returns the Go files of a package, without its tests.
func (a *api) files(dir string) []*source {
	return slices.DeleteFunc(slices.Clone(a.all), func(s *source) bool { return s.file == nil || s.test() || path.Dir(s.path) != dir })
}

func importOf(s *source, name string) string {
	for _, spec := range s.file.Imports {
		p := strings.Trim(spec.Path.Value, `"`)
		if spec.Name != nil && spec.Name.Name == name || spec.Name == nil && path.Base(majorVersion.ReplaceAllString(p, "")) == name {
			return p
		}
	}
	return "unknown.example/" + name
}

var (
	majorVersion = regexp.MustCompile(`/v\d+$`)
	// insiders matches what a reader of a package page cannot look up: the number of a rule, or a source file.
	insiders = regexp.MustCompile(`\b[PAHIL]\d{1,2}\b|ADR \d+|\w+\.go\b`)
)

// add lists a name, and checks the packages in its type, which may be nil.
func (a *api) add(s *source, name string, typ ast.Expr) {
	if typ == nil {
		a.lines = append(a.lines, name)
		return
	}
	a.lines = append(a.lines, name+" "+types.ExprString(typ))
	var visit func(n ast.Node) bool
	visit = func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.Field:
			ast.Inspect(n.Type, visit)
			return false
		case *ast.SelectorExpr:
			if p := importOf(s, types.ExprString(n.X)); !mayBeMentioned(p) {
				a.problems = append(a.problems, fmt.Sprintf("%s mentions %s, which is not public", name, p))
			}
			return false
		case *ast.Ident:
			if !n.IsExported() && types.Universe.Lookup(n.Name) == nil {
				a.problems = append(a.problems, fmt.Sprintf("%s mentions the unexported %s", name, n.Name))
			}
		}
		return true
	}
	ast.Inspect(typ, visit)
}

// addPackage lists the names of dir as those of the package as. If only is set, it lists just that type.
func (a *api) addPackage(dir, as, only string) {
	for _, s := range a.files(dir) {
		comments := []*ast.CommentGroup{s.file.Doc}
		for _, d := range s.file.Decls {
			before := len(a.lines)
			a.addDeclaration(s, d, as, only)
			if g, ok := d.(*ast.GenDecl); ok && len(a.lines) > before {
				comments = append(comments, g.Doc)
				ast.Inspect(g, func(n ast.Node) bool {
					if f, ok := n.(*ast.Field); ok && (len(f.Names) == 0 || f.Names[0].IsExported()) {
						comments = append(comments, f.Doc, f.Comment)
					}
					return true
				})
			} else if len(a.lines) > before {
				comments = append(comments, d.(*ast.FuncDecl).Doc)
			}
		}
		for _, c := range comments {
			if found := insiders.FindString(c.Text()); found != "" && only == "" {
				a.problems = append(a.problems, fmt.Sprintf("%s:%d: the package page mentions %s", s.path, s.line(c), found))
			}
		}
	}
}

func (a *api) addDeclaration(s *source, d ast.Decl, as, only string) {
	wanted := func(name string) bool { return token.IsExported(name) && (only == "" || name == only) }
	if f, ok := d.(*ast.FuncDecl); ok {
		owner := f.Name.Name
		name := f.Name.Name
		if f.Recv != nil {
			owner = strings.TrimPrefix(types.ExprString(f.Recv.List[0].Type), "*")
			name = owner + "." + name
		}
		if f.Name.IsExported() && wanted(owner) {
			a.add(s, as+"."+name, f.Type)
		}
		return
	}
	for _, spec := range d.(*ast.GenDecl).Specs {
		switch spec := spec.(type) {
		case *ast.ValueSpec:
			for _, name := range spec.Names {
				if wanted(name.Name) {
					a.add(s, as+"."+name.Name, spec.Type)
				}
			}
		case *ast.TypeSpec:
			if wanted(spec.Name.Name) {
				a.addType(s, spec, as)
			}
		}
	}
}

func (a *api) addType(s *source, spec *ast.TypeSpec, as string) {
	name := as + "." + spec.Name.Name
	var members *ast.FieldList
	switch typ := spec.Type.(type) {
	case *ast.StructType:
		a.add(s, name+" struct", nil)
		members = typ.Fields
	case *ast.InterfaceType:
		a.add(s, name+" interface", nil)
		members = typ.Methods
	case *ast.SelectorExpr:
		// An alias makes a type of another package public, with its fields and methods.
		p := importOf(s, types.ExprString(typ.X))
		if dir, own := strings.CutPrefix(p, module+"/"); own && spec.Assign.IsValid() && !mayBeMentioned(p) && typ.Sel.Name == spec.Name.Name {
			a.addPackage(dir, as, typ.Sel.Name)
		} else {
			a.add(s, name, typ)
		}
		return
	default:
		if strings.HasSuffix(name, "Option") { // users get options from functions, and never write one
			typ = nil
		}
		a.add(s, name, typ)
		return
	}
	for _, m := range members.List {
		if len(m.Names) == 0 {
			a.add(s, name+" embeds", m.Type)
		}
		for _, n := range m.Names {
			if n.IsExported() {
				a.add(s, name+"."+n.Name, m.Type)
			}
		}
	}
}

// A change of the public API shows in the review of api.txt.
func TestPublicAPI(t *testing.T) {
	const limit = 363
	a := &api{all: sources(t)}
	for _, dir := range public {
		a.addPackage(dir, dir, "")
		hasExample := func(s *source) bool { return path.Dir(s.path) == dir && s.test() && len(doc.Examples(s.file)) > 0 }
		if !slices.ContainsFunc(a.all, hasExample) {
			t.Errorf("%s has no Example", dir)
		}
	}
	for _, problem := range a.problems {
		t.Error(problem)
	}
	if len(a.lines) > limit {
		t.Errorf("%d exported names, want at most %d", len(a.lines), limit)
	}
	slices.Sort(a.lines)
	if *update {
		if err := os.WriteFile("api.txt", []byte(strings.Join(a.lines, "\n")+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	text, err := os.ReadFile("api.txt")
	if err != nil {
		t.Fatal(err)
	}
	listed := strings.Split(strings.TrimSpace(string(text)), "\n")
	for _, line := range slices.Concat(a.lines, listed) {
		if is, was := slices.Contains(a.lines, line), slices.Contains(listed, line); is != was {
			t.Errorf("%s: %s\nif that is intended, run: go test ./test/arch -update", map[bool]string{true: "new", false: "gone"}[is], line)
		}
	}
}

func TestAPIChecksFindTheirExamples(t *testing.T) {
	a := &api{all: []*source{
		newSource(t, "fsm/a.go", "package fsm\ntype A struct{ N, n int }\nfunc (A) M() {}\nfunc Other() {}"),
		newSource(t, "p/a.go", `package p
import ("io"; "github.com/hashicorp/go-hclog"; "`+module+`/fsm")
type A = fsm.A
// S follows P5.
type S struct { io.Closer; hidden; Log hclog.Logger; own fsm.A }
func F(r io.Reader) []fsm.A
func (hidden) M(fsm.A)`),
	}}
	a.addPackage("p", "p", "")
	want := "p.A struct; p.A.N int; p.A.M func(); p.S struct; p.S embeds io.Closer; p.S embeds hidden; p.S.Log hclog.Logger; p.F func(r io.Reader) []fsm.A"
	if got := strings.Join(a.lines, "; "); got != want || len(a.problems) != 4 {
		t.Errorf("listed %s\nproblems: %q", got, a.problems)
	}
}

// hashicorp/raft imports package testing itself, so the program cannot be free of it.
func TestProgramsLinkOnlyWhatTheyNeed(t *testing.T) {
	const importsOfOurs = `{{if and .Module .Module.Main}}{{join .Imports " "}}{{end}}`
	for dir, unwanted := range map[string]string{
		"cmd/concordat": "testing", "participant/postgres": "github.com/cockroachdb/pebble/v2", "participant": "github.com/jackc/pgx/v5",
	} {
		out, err := exec.Command("go", "list", "-deps", "-f", importsOfOurs, module+"/"+dir).Output()
		if imports := strings.Fields(string(out)); err != nil || len(imports) == 0 || slices.Contains(imports, unwanted) {
			t.Errorf("%s, and the packages of ours that it needs, must not import %s (error: %v)", dir, unwanted, err)
		}
	}
}

const notPublic = "It is not public: its API may change in any release."

// A package that the compiler does not hide warns those who find it. Other modules than the main one are either
// public or never published.
func TestOtherPackagesPromiseNothing(t *testing.T) {
	list := exec.Command("go", "list", "-f", `{{if and .GoFiles (ne .Name "main")}}{{.ImportPath}}{{end}}`, module+"/...")
	out, err := list.Output()
	if err != nil || len(out) == 0 {
		t.Fatal("no packages:", err)
	}
	a := &api{all: sources(t)}
	for importPath := range strings.FieldsSeq(string(out)) {
		dir := strings.TrimPrefix(importPath, module+"/")
		if mayBeMentioned(importPath) || slices.Contains(strings.Split(dir, "/"), "internal") {
			continue
		}
		warns := func(s *source) bool {
			text := strings.Join(strings.Fields(s.file.Doc.Text()), " ")
			summary, _, _ := strings.Cut(text, ". ")
			return strings.HasPrefix(text, summary+". "+notPublic)
		}
		if !slices.ContainsFunc(a.files(dir), warns) {
			t.Errorf("%s: make it internal, or let the second sentence of its package comment be %q", dir, notPublic)
		}
	}
}

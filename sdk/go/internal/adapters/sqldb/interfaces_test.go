package sqldb

import (
	"go/ast"
	"go/parser"
	"go/token"
	"os/exec"
	"reflect"
	"strings"
	"testing"
)

// database/sql finds a driver's optional features by type assertions, so the wrapper silently hides each feature whose
// interface it lacks. This test reads the interfaces from the toolchain that runs it, and so fails when Go adds one.
func TestWrapperImplementsEveryDriverInterface(t *testing.T) {
	wrappers := []any{&connector{}, &conn{}, &stmt{}, &rows{}}
	exempt := map[string]string{
		"Driver":          "connector.Driver returns the real driver",
		"DriverContext":   "connector.Driver returns the real driver",
		"Result":          "the real result is returned",
		"Execer":          "ExecerContext replaces it",
		"Queryer":         "QueryerContext replaces it",
		"ColumnConverter": "the application's pool converts the arguments",
		"ValueConverter":  "the application's pool converts the arguments",
		"Valuer":          "the application's pool converts the arguments",
	}

	interfaces := driverInterfaces(t)
	for name := range exempt {
		if interfaces[name] == nil {
			t.Errorf("driver.%s was not found", name)
		}
	}
	for name, methods := range interfaces {
		implemented := false
		for _, wrapper := range wrappers {
			implemented = implemented || hasMethods(wrapper, methods)
		}
		if !implemented && exempt[name] == "" {
			t.Errorf("no wrapper implements driver.%s, which has the methods %v", name, methods)
		}
	}
}

func hasMethods(value any, names []string) bool {
	for _, name := range names {
		if _, ok := reflect.TypeOf(value).MethodByName(name); !ok {
			return false
		}
	}
	return true
}

// driverInterfaces returns the names of the methods that each exported interface of database/sql/driver declares.
func driverInterfaces(t *testing.T) map[string][]string {
	files, err := exec.Command("go", "list", "-f", `{{range .GoFiles}}{{$.Dir}}/{{.}}{{"\n"}}{{end}}`, "database/sql/driver").Output()
	if err != nil {
		t.Fatal(err)
	}

	interfaces := map[string][]string{}
	for _, path := range strings.Split(strings.TrimSpace(string(files)), "\n") {
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}

		ast.Inspect(file, func(node ast.Node) bool {
			spec, ok := node.(*ast.TypeSpec)
			if !ok || !spec.Name.IsExported() {
				return true
			}
			if declared, ok := spec.Type.(*ast.InterfaceType); ok {
				for _, method := range declared.Methods.List {
					for _, name := range method.Names {
						interfaces[spec.Name.Name] = append(interfaces[spec.Name.Name], name.Name)
					}
				}
			}
			return false
		})
	}
	return interfaces
}

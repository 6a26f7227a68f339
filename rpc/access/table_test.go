package access

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/concordat-tx/concordat/rpc/auth"
)

var update = flag.Bool("update", false, "rewrite the generated table of docs/design/threats.md")

func TestEveryMethodHasARow(t *testing.T) {
	methods := 0
	protoregistry.GlobalFiles.RangeFilesByPackage("concordat.v1", func(file protoreflect.FileDescriptor) bool {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				methods++
				if name := fmt.Sprintf("/%s/%s", service.FullName(), service.Methods().Get(j).Name()); rows[name] == nil {
					t.Errorf("%s has no row in rpc/access/table.go, so every call of it is denied", name)
				}
			}
		}
		return true
	})
	if methods == 0 || len(rows) != len(table) {
		t.Errorf("%d methods, %d rows, %d distinct rows", methods, len(table), len(rows))
	}
}

// markdownTable returns the table for the documents. Methods with the same rules share a line.
func markdownTable() string {
	var lines []string // the cells after the first, in the order of their first method
	methods := map[string][]string{}
	for _, r := range table {
		line := ""
		for _, role := range auth.Roles {
			switch cell := r.cell(role); {
			case r.Open:
				line += " open |"
			case cell == nil:
				line += " - |"
			default:
				line += " " + cell.text + " |"
			}
		}
		if r.Audited {
			line += " yes |\n"
		} else {
			line += " - |\n"
		}
		if methods[line] == nil {
			lines = append(lines, line)
		}
		methods[line] = append(methods[line], "`"+r.name()+"`")
	}

	text := "| methods | node | participant | client | viewer | operator | backup | audited |\n|---|---|---|---|---|---|---|---|\n"
	for _, line := range lines {
		text += "| " + strings.Join(methods[line], ", ") + " |" + line
	}
	return text
}

func TestTableInDocs(t *testing.T) {
	const (
		path  = "../../docs/design/threats.md"
		begin = "<!-- generated from rpc/access/table.go: go test ./rpc/access -update -->\n"
		end   = "<!-- end of the generated table -->\n"
	)
	want := markdownTable()
	text, err := os.ReadFile(path)
	before, rest, _ := strings.Cut(string(text), begin)
	got, after, found := strings.Cut(rest, end)
	switch {
	case !found:
		t.Fatalf("%s has no generated table: %v", path, err)
	case *update:
		if err := os.WriteFile(path, []byte(before+begin+want+end+after), 0o644); err != nil {
			t.Fatal(err)
		}
	case got != want:
		t.Errorf("the table in %s is outdated; run: go test ./rpc/access -update", path)
	}
}

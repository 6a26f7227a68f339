package schema_test

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
)

func TestReadmeListsTheTestedVersions(t *testing.T) {
	readme, err := os.ReadFile("../../README.md")
	must(t, err)

	for _, product := range schema.Products {
		row := regexp.MustCompile(`(?m)^\| \[` + product.Name + `\][^|]+\| (.*?) \|`).FindSubmatch(readme)
		if row == nil || string(row[1]) != strings.Join(product.Tested, ", ") {
			t.Errorf("the README's table has %q, want %s", row, product)
		}
	}
}

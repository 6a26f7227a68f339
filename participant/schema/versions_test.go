package schema_test

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
)

func TestManualListsTheTestedVersions(t *testing.T) {
	page, err := os.ReadFile("../../docs/reference/compatibility.md")
	must(t, err)

	for _, product := range schema.Products {
		row := regexp.MustCompile(`(?m)^\| \[` + product.Name + `\][^|]+\| (.*?) \|`).FindSubmatch(page)
		if row == nil || string(row[1]) != strings.Join(product.Tested, ", ") {
			t.Errorf("the manual's table has %q, want %s", row, product)
		}
	}
}

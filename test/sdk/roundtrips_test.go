package sdk

import (
	"fmt"
	"os"
	"strings"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// The page with the benchmark results must quote the numbers that the suite checks.
func TestPerformancePageHasTheRoundTrips(t *testing.T) {
	page, err := os.ReadFile("../../docs/reference/benchmarks.md")
	if err != nil {
		t.Fatal(err)
	}

	databases := map[Engine]string{Postgres: "postgresql", MySQL: "mysql", MariaDB: "mariadb"}
	for language, entries := range roundTrips {
		for _, n := range entries {
			row := fmt.Sprintf("| %s | %s | %d | %d | %d |", language, databases[n.engine], n.without, n.caller, n.service)
			if !strings.Contains(strings.ToLower(string(page)), row) {
				t.Errorf("benchmarks.md lacks the row %s", row)
			}
		}
	}
}

package pgschema

import (
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
)

func TestVersionsOfPostgreSQL(t *testing.T) {
	for version, want := range map[string]schema.Category{
		"13.14":                         schema.Blocker,
		"14.20":                         schema.Passed,
		"18.1 (Debian 18.1-1.pgdg12+2)": schema.Passed,
		"19beta2":                       schema.Other,
		"20.0":                          schema.Other,
	} {
		var f schema.Findings
		if checkVersion(version, &f); len(f) != 1 || f[0].Category != want {
			t.Errorf("%s: want %v, got %v", version, want, f)
		}
	}
}

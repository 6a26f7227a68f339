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

func TestUnverifiedServersGetAdvice(t *testing.T) {
	for dsn, want := range map[string]schema.Category{
		"postgres://db.internal/bank":                              schema.Other,
		"postgres://db.internal/bank?sslmode=require":              schema.Other,
		"postgres://db.internal/bank?sslmode=disable":              schema.Other,
		"postgres://127.0.0.1,db.internal/bank":                    schema.Other,
		"postgres://db.internal/bank?sslmode=verify-full":          schema.Passed,
		"postgres://db.internal,10.0.0.4/bank?sslmode=verify-ca":   schema.Passed,
		"postgres://127.0.0.1,localhost,[::1]/bank?sslmode=prefer": schema.Passed,
		"postgres:///bank?host=/run/postgresql":                    schema.Passed,
	} {
		config, err := ParseDSN(dsn)
		if err != nil {
			t.Fatal(err)
		}
		if got := CheckConnection(&config.ConnConfig.Config); got[0].Category != want {
			t.Errorf("%s: want %v, got %v", dsn, want, got)
		}
	}
}

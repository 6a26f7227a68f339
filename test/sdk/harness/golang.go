package harness

import (
	"path/filepath"
)

func init() {
	everywhere := []Engine{Postgres, MariaDB, MySQL, Pgbouncer}
	const throws, onlyGin = "L2/a handled exception*", "net/http has no error handler, and the tests in pools cover Echo's"
	Languages["go"] = Language{
		Build: func(dir string) ([]string, error) { return BuildGo(dir) },
		Variants: []Variant{
			{Name: "gorm+gin", Main: true, On: everywhere},
			{Name: "sql+http", On: everywhere, Skip: Skip{throws: onlyGin}},
			{Name: "sqlc+gzip-outside", On: everywhere, Skip: Skip{throws: onlyGin}},
			{Name: "gorm-prepared+gzip-inside", On: []Engine{MariaDB}, Skip: Skip{throws: onlyGin, "L2/a response over 1 MiB*": "the middleware sees it compressed"}},
			{Name: "pq+echo", On: []Engine{Postgres}, Skip: Skip{throws: onlyGin}},
			{Name: "pgx+http", On: []Engine{Postgres, Pgbouncer}, Skip: Skip{throws: onlyGin}},
			{Name: "sqlc-pgx+gin", On: []Engine{Postgres}},
		},
	}
}

func BuildGo(dir string, flags ...string) ([]string, error) {
	program := filepath.Join(dir, "application")
	return []string{program}, GoBuild("test/sdk", "./apps/go", program, flags...)
}

package sqldb

import (
	"database/sql/driver"
	"reflect"
	"regexp"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// otherDatabases matches the import paths of well-known drivers for unsupported databases, so that they can be rejected
// early.
//
// We cannot simply reject every unfamiliar driver, because it might be a wrapper around a supported one, such as a
// tracing driver. Any driver that is not listed here is therefore checked later, when a run first uses it.
var otherDatabases = regexp.MustCompile(`^(modernc\.org/sqlite|github\.com/[^/]+/(go-sqlite3?|go-mssqldb|godror|go-ora|clickhouse-go|go-duckdb|duckdb-go))(/|$)`)

// packageOf returns the import path of a driver's type, or "".
func packageOf(d driver.Driver) string {
	t := reflect.TypeOf(d)
	if t == nil {
		return ""
	}
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	return t.PkgPath()
}

// checkDriver returns an error if the driver with this import path is known to be for an unsupported database. Test
// mode allows any driver.
func checkDriver(importPath string) error {
	if !otherDatabases.MatchString(importPath) || request.TestMode.Load() {
		return nil
	}
	return wire.Errorf("cannot-wrap", "concordat: WrapDB needs a PostgreSQL, MariaDB or MySQL pool, but its driver is %s. A test may use "+
		"it if it calls concordat.NewTestClient first", importPath)
}

package cluster

import (
	"testing"

	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// Databases runs private PostgreSQL and MariaDB servers until the test ends.
func Databases(t testing.TB) (*dbserver.Postgres, *dbserver.MariaDB) {
	t.Helper()
	skip.IfMissing(t, dbserver.Installed())
	postgres, err := dbserver.StartPostgres(nil)
	must(t, err)
	t.Cleanup(func() {
		if err := postgres.Close(); err != nil {
			t.Error(err)
		}
	})
	mariaDB, err := dbserver.StartMariaDB(Within(t, Patience))
	must(t, err)
	t.Cleanup(func() {
		if err := mariaDB.Close(); err != nil {
			t.Error(err)
		}
	})
	return postgres, mariaDB
}

package cluster

import (
	"testing"

	"github.com/concordat-tx/concordat/test/dbserver"
)

// Databases starts private PostgreSQL and MariaDB servers, which end with the test.
func Databases(t testing.TB) (*dbserver.Postgres, *dbserver.MariaDB) {
	t.Helper()
	postgres, err := dbserver.StartPostgres(nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := postgres.Close(); err != nil {
			t.Error(err)
		}
	})
	mariaDB, err := dbserver.StartMariaDB(Within(t, Patience))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := mariaDB.Close(); err != nil {
			t.Error(err)
		}
	})
	return postgres, mariaDB
}

// Package dbserver starts private database servers for tests, as node/local/database
// does. If programs are missing, it installs them, or returns an error that names
// the package to install; tests fail with it and never skip.
package dbserver

import (
	"context"
	"errors"
	"maps"
	"os"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/node/local/database"
	"github.com/concordat-tx/concordat/test/debian"
)

// Postgres is a private PostgreSQL server.
type Postgres = database.Postgres

// MariaDB is a private MariaDB server.
type MariaDB = database.MariaDB

// Installed installs the programs of both if they are missing.
func Installed() error {
	err := database.Find()
	missing, ok := errors.AsType[*database.Missing](err)
	if !ok {
		return err
	}
	_, err = debian.Program(strings.Join(missing.Servers, " and "), func() (string, error) { return "", database.Find() }, missing.Packages...)
	return err
}

// StartPostgres makes a server and starts it. settings are lines of
// postgresql.conf; max_prepared_transactions is 200 unless they say otherwise.
func StartPostgres(settings map[string]string) (*Postgres, error) {
	if err := Installed(); err != nil {
		return nil, err
	}
	// It has no TLS. Without this every client asks for that first, on a connection of its own.
	if err := os.Setenv("PGSSLMODE", "disable"); err != nil {
		return nil, err
	}
	// The hash of a password costs more than all else about a new connection, except by MD5.
	settings = maps.Clone(settings)
	if settings == nil {
		settings = map[string]string{}
	}
	settings["password_encryption"] = "md5"
	return database.StartPostgres(context.Background(), settings)
}

// StartMariaDB makes a server and starts it.
func StartMariaDB(ctx context.Context) (*MariaDB, error) {
	if err := Installed(); err != nil {
		return nil, err
	}
	return database.StartMariaDB(ctx)
}

// FreePort is one of the loopback where nothing listens now.
func FreePort() (int, error) { return database.FreePort() }

// OpenTemp is a temporary directory that every user may enter, also the one that
// database servers run as.
func OpenTemp(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "concordat-open-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	if err := os.Chmod(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	return dir
}

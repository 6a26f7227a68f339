// Package dbserver starts private PostgreSQL, MariaDB and MySQL servers for tests, using test/support/database.
// It is not public: its API may change in any release. For a server that is not installed, it
// returns a *skip.Missing.
package dbserver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/test/support/database"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// Postgres is a private PostgreSQL server.
type Postgres struct{ *database.Postgres }

func newPostgres(p *database.Postgres, err error) (*Postgres, error) {
	if err != nil {
		return nil, err
	}
	return &Postgres{p}, nil
}

// Standby starts a streaming replica of p.
func (p *Postgres) Standby(ctx context.Context) (*Postgres, error) {
	// A directory in $PATH may have links to only some of the server's programs.
	server, err := filepath.EvalSymlinks(filepath.Join(p.Bin, "postgres"))
	if err != nil {
		return nil, err
	}

	return newPostgres(database.StartPostgresWith(ctx, p.Bin, p.Password(), func(s *database.Postgres) error {
		return s.Run(ctx, filepath.Join(filepath.Dir(server), "pg_basebackup"), "--pgdata", s.Dir(), "--write-recovery-conf", "--checkpoint", "fast",
			"--no-sync", "--dbname", p.AdminDSN("postgres"))
	}))
}

// Stop shuts the server down cleanly, closing open connections.
func (p *Postgres) Stop() error { return stop(&p.Server, syscall.SIGINT) }

func stop(s *database.Server, sig syscall.Signal) error {
	if s.Resume() != nil {
		return nil // it is not running
	}
	all := s.Processes()
	_ = s.Signal(sig) // it may have exited
	return s.AwaitExit(all)
}

// Installed returns a *skip.Missing unless PostgreSQL and a supported MariaDB are installed. It adds their directories
// to $PATH, so that tests find the clients and pgbouncer.
func Installed() error {
	if err := findServers(); err != nil {
		return err
	}
	return checkMariaDBVersion(context.Background())
}

func findServers() error {
	defer extendPath()
	err := database.Find()
	missing, ok := errors.AsType[*database.Missing](err)
	if !ok {
		return err
	}
	return &skip.Missing{What: strings.Join(missing.Servers, " and "), Packages: missing.Packages}
}

var extendPath = sync.OnceFunc(func() { _ = os.Setenv("PATH", strings.Join(database.Dirs(), ":")) })

// installed is findServers for a test that needs only the server in the given package.
func installed(pkg string) error {
	err := findServers()
	if missing, ok := errors.AsType[*skip.Missing](err); ok && !slices.Contains(missing.Packages, pkg) {
		return nil
	}
	return err
}

// StartPostgres starts a new server. settings go into postgresql.conf; max_prepared_transactions defaults to
// 200.
func StartPostgres(settings map[string]string) (*Postgres, error) {
	if err := installed("postgresql"); err != nil {
		return nil, err
	}
	// The server has no TLS. Without this, every client would first try TLS on an extra connection.
	if err := os.Setenv("PGSSLMODE", "disable"); err != nil {
		return nil, err
	}
	all := map[string]string{"password_encryption": "md5"} // SCRAM would dominate the cost of connecting
	maps.Copy(all, settings)
	return newPostgres(database.StartPostgres(context.Background(), all))
}

// StartMariaDB starts a new server, with further command-line options.
func StartMariaDB(ctx context.Context, options ...string) (*MariaDB, error) {
	if err := installed("mariadb-server-core"); err != nil {
		return nil, err
	}
	if err := checkMariaDBVersion(ctx); err != nil {
		return nil, err
	}
	return newMariaDB(database.StartMariaDB(ctx, options...))
}

// checkMariaDBVersion returns a *skip.Missing if setup would refuse the installed MariaDB.
func checkMariaDBVersion(ctx context.Context) error {
	server, err := database.InstalledMariaDB(ctx)
	if err != nil || schema.MariaDB.IsTested(server.Series()) {
		return err
	}
	return &skip.Missing{
		What:   "a supported MariaDB, because Concordat refuses the installed version " + server.Series(),
		Advice: fmt.Sprintf("install a tested series (%s), and put the directory of its mariadbd first in $PATH", schema.MariaDB),
	}
}

// OpenTemp returns a world-readable temporary directory, because servers may run as another user.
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

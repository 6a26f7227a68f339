package dbserver

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/concordat-tx/concordat/test/support/database"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// MariaDB is a private MariaDB or MySQL server.
type MariaDB struct {
	*database.MariaDB
	admin *sql.DB
}

func newMariaDB(m *database.MariaDB, err error) (*MariaDB, error) {
	if err != nil {
		return nil, err
	}
	connector, err := m.AdminConnector()
	if err != nil {
		return nil, errors.Join(err, m.Close())
	}
	return &MariaDB{m, sql.OpenDB(connector)}, nil
}

// IsMySQL reports whether the server is MySQL.
func (m *MariaDB) IsMySQL() bool { return m.Name == "MySQL" }

// Admin returns a connection pool with administrator privileges.
func (m *MariaDB) Admin() *sql.DB { return m.admin }

// Create is NewDatabase, but returns the DSN.
func (m *MariaDB) Create(ctx context.Context) (string, error) {
	name, err := m.NewDatabase(ctx)
	return m.DSN(name, m.Password(), name), err
}

// Clone starts another server on a copy of the data of m, which must be stopped or paused. options are added to its command line.
func (m *MariaDB) Clone(ctx context.Context, options ...string) (*MariaDB, error) {
	return m.StartCopy(ctx, options, func(clone *database.MariaDB) error {
		if err := clone.Run(ctx, "cp", "-Rp", m.Dir(), clone.Dir()); err != nil {
			return err
		}

		// MySQL would take the original's server_uuid from the first file. It does not start while the process in the second exists.
		return errors.Join(os.RemoveAll(filepath.Join(clone.Dir(), "auto.cnf")), os.RemoveAll(filepath.Join(clone.Dir(), "socket.lock")))
	})
}

// StartCopy starts another server like m, on the data directory that copyData creates. options are added to its command line.
func (m *MariaDB) StartCopy(ctx context.Context, options []string, copyData func(to *database.MariaDB) error) (*MariaDB, error) {
	flavor := m.Flavor
	flavor.Serve = slices.Concat(flavor.Serve, options)
	return newMariaDB(flavor.StartWith(ctx, m.Password(), copyData))
}

// Stop shuts the server down cleanly, closing open connections.
func (m *MariaDB) Stop() error { return stop(&m.Server, syscall.SIGTERM) }

// Close kills the server and removes its data.
func (m *MariaDB) Close() error {
	defer m.admin.Close() // fails for connections broken by the kill
	return m.MariaDB.Close()
}

// condaMySQL returns the directory into which .ci/deps installs MySQL's programs.
func condaMySQL() string {
	cache := filepath.Join(os.Getenv("HOME"), ".cache")
	if os.Geteuid() == 0 {
		cache = "/var/cache"
	}
	return filepath.Join(cache, "concordat", "mysql-8.4", "bin")
}

// StartMySQL starts a new server, with further command-line options. It uses the machine's MySQL, or else conda-forge's, since Debian has none.
func StartMySQL(ctx context.Context, options ...string) (*MariaDB, error) {
	mysqld, err := findMySQL(ctx, append(database.Dirs(), condaMySQL()))
	if err != nil {
		return nil, err
	}
	const redoLog = "--innodb-redo-log-capacity=16M"
	return newMariaDB(database.Flavor{
		Name:         "MySQL",
		Install:      []string{mysqld, redoLog, "--initialize-insecure"},
		Serve:        append([]string{mysqld, redoLog, "--mysqlx=off", "--log-bin-trust-function-creators"}, options...), // the binary log is on by default
		DropAccounts: "DROP USER root@localhost;\n",
	}.Start(ctx))
}

// findMySQL returns the path of the first MySQL server in dirs.
func findMySQL(ctx context.Context, dirs []string) (string, error) {
	for _, dir := range dirs {
		mysqld := filepath.Join(dir, "mysqld")
		// MariaDB installs a link of that name.
		if version, err := exec.CommandContext(ctx, mysqld, "--version").Output(); err == nil && !bytes.Contains(version, []byte("MariaDB")) {
			return mysqld, nil
		}
	}
	return "", &skip.Missing{What: "MySQL", Advice: "run 'make deps', or install MySQL 8.4 and add the directory of its mysqld to $PATH"}
}

package dbserver

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"

	"github.com/concordat-tx/concordat/cmd/concordat/local/database"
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

// Create is NewDatabase for either server. It returns the DSN.
func (m *MariaDB) Create(ctx context.Context) (string, error) {
	name, err := m.NewDatabase(ctx)
	for _, privilege := range []string{"XA_RECOVER_ADMIN ON *.*", "SELECT ON performance_schema.data_lock_waits"} {
		if err == nil && m.IsMySQL() {
			_, err = m.admin.ExecContext(ctx, "GRANT "+privilege+" TO concordat_"+name)
		}
	}
	return m.DSN(name, m.Password(), name), err
}

// Stop shuts the server down cleanly, closing open connections.
func (m *MariaDB) Stop() error { return stop(&m.Server, syscall.SIGTERM) }

// Close kills the server and removes its data.
func (m *MariaDB) Close() error {
	defer m.admin.Close() // fails for connections broken by the kill
	return m.MariaDB.Close()
}

// mySQLVersion is the version to install if the machine has no MySQL.
const mySQLVersion = "8.4"

// StartMySQL starts a new server. It uses the machine's MySQL, or else installs conda-forge's, since Debian has none.
func StartMySQL(ctx context.Context) (*MariaDB, error) {
	mysqld, err := findMySQL(ctx, database.Dirs())
	if err != nil {
		return nil, err
	}
	const redoLog = "--innodb-redo-log-capacity=16M"
	return newMariaDB(database.Flavor{
		Name:         "MySQL",
		Install:      []string{mysqld, redoLog, "--initialize-insecure"},
		Serve:        []string{mysqld, redoLog, "--mysqlx=off", "--log-bin-trust-function-creators"}, // the binary log is on by default
		DropAccounts: "DROP USER root@localhost;\n",
	}.Start(ctx))
}

// findMySQL returns the path of the first MySQL server in dirs, or else of the one that it installs.
func findMySQL(ctx context.Context, dirs []string) (string, error) {
	for _, dir := range dirs {
		mysqld := filepath.Join(dir, "mysqld")
		// MariaDB installs a link of that name.
		if version, err := exec.CommandContext(ctx, mysqld, "--version").Output(); err == nil && !bytes.Contains(version, []byte("MariaDB")) {
			return mysqld, nil
		}
	}
	if _, err := exec.LookPath("micromamba"); err != nil {
		return "", fmt.Errorf("MySQL is missing, and the tests need it: install MySQL %s and add the directory of its mysqld to $PATH, "+
			"or install micromamba, with which the tests install MySQL from conda-forge", mySQLVersion)
	}
	prefix, err := installMySQL(ctx)
	if err != nil {
		return "", fmt.Errorf("MySQL is missing, and the tests need it: %w", err)
	}
	return filepath.Join(prefix, "bin", "mysqld"), nil
}

// installMySQL installs MySQL in a cache directory unless it is there, and returns that directory.
func installMySQL(ctx context.Context) (prefix string, err error) {
	cache := "/var/cache" // root runs the server as a user who cannot read root's home directory
	if os.Geteuid() != 0 {
		if cache, err = os.UserCacheDir(); err != nil {
			return "", err
		}
	}
	prefix = filepath.Join(cache, "concordat", "mysql-"+mySQLVersion)
	if err := os.MkdirAll(filepath.Dir(prefix), 0o755); err != nil {
		return "", err
	}
	lock, err := os.Create(prefix + ".lock") // test binaries run concurrently
	if err != nil {
		return "", err
	}
	defer lock.Close()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
		return "", err
	}
	complete := filepath.Join(prefix, "complete")
	if _, err := os.Stat(complete); err == nil {
		return prefix, nil
	}
	if err := os.RemoveAll(prefix); err != nil { // an interrupted installation
		return "", err
	}
	install := exec.CommandContext(ctx, "micromamba", "create", "-y", "-p", prefix, "-c", "conda-forge", "mysql-server="+mySQLVersion)
	if out, err := install.CombinedOutput(); err != nil {
		return "", fmt.Errorf("%s: %w\n%s", install, err, out)
	}
	return prefix, os.WriteFile(complete, nil, 0o644)
}

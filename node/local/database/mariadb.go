package database

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"github.com/go-sql-driver/mysql"
)

const mariaDBAdmin = "root"

// MariaDB is a private MariaDB server.
type MariaDB struct {
	server
	admin *sql.DB
}

// StartMariaDB initializes and starts a server. It returns a *Missing if MariaDB is not installed.
func StartMariaDB(ctx context.Context) (*MariaDB, error) {
	program, install, err := findMariaDB()
	if err != nil {
		return nil, err
	}
	m := &MariaDB{}
	m.password, m.stop = rand.Text(), syscall.SIGTERM
	if err := m.create("MariaDB", "mysql", program, m.args); err != nil {
		return nil, err
	}
	if err := m.initialize(ctx, install); err != nil {
		return nil, errors.Join(err, m.Close())
	}
	return m, nil
}

func (m *MariaDB) initialize(ctx context.Context, install string) error {
	cfg := mysql.NewConfig()
	cfg.User, cfg.Passwd, cfg.Net, cfg.Addr, cfg.InterpolateParams = mariaDBAdmin, m.password, "tcp", m.Address(), true
	cfg.Logger = &mysql.NopLogger{} // the driver would log every connection broken by Kill
	connector, err := mysql.NewConnector(cfg)
	if err != nil {
		return err
	}
	m.admin = sql.OpenDB(connector)
	m.probe = m.admin.PingContext
	if err := m.user.run(ctx, install, "--no-defaults", "--auth-root-authentication-method=normal", "--skip-test-db",
		"--datadir="+m.Dir(), "--tmpdir="+m.dir, "--innodb-log-file-size=16M"); err != nil {
		return err
	}
	if err := m.user.write(m.accountsFile(), m.accountsSQL()); err != nil {
		return err
	}
	if err := m.Restart(ctx); err != nil {
		return err
	}
	return m.user.write(m.accountsFile(), "") // later starts keep the accounts
}

func (m *MariaDB) accountsFile() string { return filepath.Join(m.dir, "accounts.sql") }

// accountsSQL returns statements that replace the default accounts, which any local user could use without a
// password, by one administrator with a password. The server executes them before it listens.
func (m *MariaDB) accountsSQL() string {
	admin := mariaDBAdmin + "@'127.0.0.1'"
	return strings.Join([]string{
		"DELETE FROM mysql.global_priv WHERE User IN ('', 'root');",
		"DELETE FROM mysql.proxies_priv WHERE User IN ('', 'root');",
		"FLUSH PRIVILEGES;",
		"CREATE USER " + admin + " IDENTIFIED BY '" + m.password + "';",
		"GRANT ALL ON *.* TO " + admin + " WITH GRANT OPTION;",
	}, "\n") + "\n"
}

func (m *MariaDB) args() []string {
	return []string{
		// Use a private tmpdir: on startup a server deletes the temporary files of other servers.
		"--no-defaults", "--datadir=" + m.Dir(), "--tmpdir=" + m.dir,
		// Socket paths must be short, so this one is relative to the data directory.
		"--socket=socket", "--pid-file=" + filepath.Join(m.dir, "pid"), "--bind-address=127.0.0.1", "--port=" + strconv.Itoa(m.port),
		"--skip-name-resolve", "--innodb-log-file-size=16M", "--innodb-buffer-pool-size=64M", "--max-connections=300",
		"--performance-schema=off", "--init-file=" + m.accountsFile(),
	}
}

// Create creates an empty database and a user with the privileges of a participant, and returns the DSN.
func (m *MariaDB) Create(ctx context.Context) (string, error) {
	name := fmt.Sprintf("t%d", m.databases.Add(1))
	for _, statement := range []string{
		"CREATE DATABASE " + name + " CHARACTER SET utf8mb4",
		"CREATE USER " + name + "@'127.0.0.1' IDENTIFIED BY '" + m.password + "'",
		"GRANT ALL ON " + name + ".* TO " + name + "@'127.0.0.1'",
		"GRANT PROCESS ON *.* TO " + name + "@'127.0.0.1'",
	} {
		if _, err := m.admin.ExecContext(ctx, statement); err != nil {
			return "", err
		}
	}
	return m.DSN(name, m.password, name), nil
}

// DSN returns the connection string for a user and a database.
func (m *MariaDB) DSN(user, password, name string) string {
	return fmt.Sprintf("%s:%s@tcp(%s)/%s", user, password, m.Address(), name)
}

// Admin returns a connection pool with administrator privileges.
func (m *MariaDB) Admin() *sql.DB { return m.admin }

// Close kills the server and removes its data.
func (m *MariaDB) Close() error {
	err := m.server.Close()
	if m.admin != nil {
		_ = m.admin.Close() // fails for connections broken by the kill
	}
	return err
}

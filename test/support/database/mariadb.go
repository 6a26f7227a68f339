package database

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
)

// MariaDB is a private server of MariaDB, or of another Flavor.
type MariaDB struct {
	Server
	Flavor Flavor
}

// Flavor is what differs between MariaDB and MySQL.
type Flavor struct {
	Name string
	// Install is the command that creates the data directory, Serve that of the server.
	Install, Serve []string
	// DropAccounts drops the default accounts, which any local user could use without a password.
	DropAccounts string
}

// StartMariaDB initializes and starts a server, with further command-line options. It returns a *Missing if MariaDB is not installed.
func StartMariaDB(ctx context.Context, options ...string) (*MariaDB, error) {
	program, install, err := findMariaDB()
	if err != nil {
		return nil, err
	}
	version, err := versionOf(ctx, program)
	if err != nil {
		return nil, err
	}
	if version.CopiesTablesOnline() { // as setup advises; the caller's options take precedence
		options = append([]string{"--old-mode=UTF8_IS_UTF8MB3," + myschema.LockingCopyMode}, options...)
	}

	const redoLog = "--innodb-log-file-size=16M"
	return Flavor{
		Name:    "MariaDB",
		Install: []string{install, redoLog, "--auth-root-authentication-method=normal", "--skip-test-db"},
		Serve:   append([]string{program, redoLog, "--performance-schema=off"}, options...),
		DropAccounts: "DELETE FROM mysql.global_priv WHERE User IN ('', 'root');\n" +
			"DELETE FROM mysql.proxies_priv WHERE User IN ('', 'root');\nFLUSH PRIVILEGES;\n",
	}.Start(ctx)
}

// InstalledMariaDB returns the version of the server that StartMariaDB starts.
func InstalledMariaDB(ctx context.Context) (myschema.Server, error) {
	program, _, err := findMariaDB()
	if err != nil {
		return myschema.Server{}, err
	}
	return versionOf(ctx, program)
}

func versionOf(ctx context.Context, program string) (myschema.Server, error) {
	out, err := exec.CommandContext(ctx, program, "--no-defaults", "--version").Output()
	if err != nil {
		return myschema.Server{}, fmt.Errorf("%s --version: %w", program, err)
	}
	_, version, _ := strings.Cut(string(out), " Ver ")
	return myschema.ParseVersion(version)
}

// Start initializes and starts a server whose only account is root, with a password.
func (f Flavor) Start(ctx context.Context) (*MariaDB, error) {
	m, err := f.StartWith(ctx, rand.Text(), func(m *MariaDB) error {
		if err := m.Run(ctx, f.Install[0], slices.Concat(m.storage(), f.Install[1:])...); err != nil {
			return err
		}
		return m.write(m.initFile(), f.DropAccounts+
			"CREATE USER root@'127.0.0.1' IDENTIFIED BY '"+m.password+"';\nGRANT ALL ON *.* TO root@'127.0.0.1' WITH GRANT OPTION;\n")
	})
	if err != nil {
		return nil, err
	}

	if err := m.write(m.initFile(), ""); err != nil { // later starts keep the accounts
		return nil, errors.Join(err, m.Close())
	}
	return m, nil
}

// StartWith calls initialize to create the data directory, then starts the server. password is root's.
func (f Flavor) StartWith(ctx context.Context, password string, initialize func(m *MariaDB) error) (*MariaDB, error) {
	m := &MariaDB{Flavor: f}
	m.password = password
	m.exec = m.asAdmin
	err := m.start(ctx, f.Name, "mysql", f.Serve[0], func() ([]string, error) {
		if err := m.write(m.initFile(), ""); err != nil {
			return nil, err
		}
		args := append(slices.Concat(m.storage(), f.Serve[1:]),
			// Socket paths must be short, so this one is relative to the data directory.
			"--socket=socket", "--pid-file="+filepath.Join(m.dir, "pid"), "--bind-address=127.0.0.1", "--port="+strconv.Itoa(m.port),
			"--skip-name-resolve", "--innodb-buffer-pool-size=64M", "--max-connections=300", "--init-file="+m.initFile())
		return args, initialize(m)
	})
	if err != nil {
		return nil, err
	}
	return m, nil
}

// storage returns the options that name the server's directories. The tmpdir is private, because on startup a server
// deletes the temporary files of other servers.
func (m *MariaDB) storage() []string {
	return []string{"--no-defaults", "--datadir=" + m.Dir(), "--tmpdir=" + m.dir}
}

// initFile returns the path of the statements that the server executes before it listens.
func (m *MariaDB) initFile() string { return filepath.Join(m.dir, "accounts.sql") }

// AdminConnector connects as root.
func (m *MariaDB) AdminConnector() (driver.Connector, error) {
	cfg := mysql.NewConfig()
	cfg.User = "root"
	cfg.Passwd = m.Password()
	cfg.Net = "tcp"
	cfg.Addr = m.Address()
	cfg.InterpolateParams = true
	cfg.Logger = &mysql.NopLogger{} // the driver would log every connection broken by Kill
	return mysql.NewConnector(cfg)
}

func (m *MariaDB) asAdmin(ctx context.Context, statements ...string) error {
	connector, err := m.AdminConnector()
	if err != nil {
		return err
	}
	db := sql.OpenDB(connector)
	defer db.Close()
	for _, statement := range statements {
		if _, err := db.ExecContext(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}

// NewEmptyDatabase creates an empty database and a user with all privileges on it, and returns their name.
func (m *MariaDB) NewEmptyDatabase(ctx context.Context) (string, error) {
	name := fmt.Sprintf("t%d", m.databases.Add(1))
	user := name + "@'127.0.0.1'"
	return name, m.asAdmin(ctx,
		"CREATE DATABASE "+name+" CHARACTER SET utf8mb4",
		"CREATE USER "+user+" IDENTIFIED BY '"+m.password+"'",
		"GRANT ALL ON "+name+".* TO "+user,
	)
}

// NewDatabase is NewEmptyDatabase, and sets the database up for agents and applications with that user.
func (m *MariaDB) NewDatabase(ctx context.Context) (string, error) {
	name, err := m.NewEmptyDatabase(ctx)
	if err != nil {
		return "", err
	}
	return name, m.Setup(ctx, name, schema.Options{AgentUser: name, AppUsers: []string{name}})
}

// Setup does what 'concordat database setup --allow-experimental-mariadb' does.
func (m *MariaDB) Setup(ctx context.Context, database string, options schema.Options) error {
	admin, err := myschema.Connect(ctx, m.AdminDSN(database), myschema.Current)
	if err != nil {
		return err
	}
	defer admin.Close()

	options.AllowExperimentalMariaDB = true
	return schema.Setup(ctx, admin, options)
}

// AdminDSN returns root's connection string.
func (m *MariaDB) AdminDSN(database string) string { return m.DSN("root", m.password, database) }

// DSN returns the connection string for a user and a database.
func (m *MariaDB) DSN(user, password, name string) string {
	return fmt.Sprintf("%s:%s@tcp(%s)/%s", user, password, m.Address(), name)
}

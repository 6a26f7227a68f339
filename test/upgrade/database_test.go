package upgrade

import (
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"testing"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// servers are one of each kind.
type servers struct {
	postgres       *dbserver.Postgres
	mysql, mariaDB *dbserver.MariaDB
}

func startServers(t *testing.T) (s servers) {
	s.postgres, s.mariaDB = cluster.Databases(t)
	var err error
	s.mysql, err = dbserver.StartMySQL(cluster.Within(t, cluster.Patience))
	skip.IfMissing(t, err)
	t.Cleanup(func() { must(t, s.mysql.Close()) })
	return s
}

// database has the table ledger, and two applications with users of their own.
type database struct {
	participant  string
	kind, driver string
	name         string
	users        [2]string
	password     string // of every user
	adminDSN     string
	dsn          func(user string) string
	admin        *sql.DB
}

// newDatabases creates a database on each server. They are not set up. The names of their participants end with suffix.
func (s servers) newDatabases(t *testing.T, suffix string) []*database {
	name, err := s.postgres.NewEmptyDatabase(t.Context())
	must(t, err)
	list := []*database{{
		participant: "postgres" + suffix, kind: "postgres", driver: "pgx", name: name, password: s.postgres.Password(),
		adminDSN: s.postgres.AdminDSN(name), dsn: func(user string) string { return s.postgres.DSN(user, name) },
	}}

	for _, server := range []*dbserver.MariaDB{s.mysql, s.mariaDB} {
		name, err := server.NewEmptyDatabase(t.Context())
		must(t, err)
		list = append(list, &database{
			participant: strings.ToLower(server.Name) + suffix, kind: "mysql", driver: "mysql", name: name, password: server.Password(),
			adminDSN: server.AdminDSN(name), dsn: func(user string) string { return server.DSN(user, server.Password(), name) },
		})
	}

	for _, d := range list {
		d.admin = open(t, d.driver, d.adminDSN)
		d.users = [2]string{d.name, d.name + "_billing"}
		identified := "IDENTIFIED BY"
		if d.kind == "postgres" {
			identified = "PASSWORD"
		}
		execute(t, open(t, d.driver, d.dsn(d.name)), "CREATE TABLE ledger (id varchar(64) PRIMARY KEY)")
		execute(t, d.admin, fmt.Sprintf("CREATE USER %s %s '%s'", d.users[1], identified, d.password), "GRANT INSERT ON ledger TO "+d.users[1])
	}
	return list
}

func open(t *testing.T, driver, dsn string) *sql.DB {
	db, err := sql.Open(driver, dsn)
	must(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func execute(t *testing.T, db *sql.DB, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		_, err := db.ExecContext(t.Context(), statement)
		must(t, err)
	}
}

// lastColumn returns that column of a query's rows, sorted.
func lastColumn(t *testing.T, db *sql.DB, query string) (values []string) {
	t.Helper()
	rows, err := db.QueryContext(t.Context(), query)
	must(t, err)
	defer rows.Close()
	columns, err := rows.Columns()
	must(t, err)

	for rows.Next() {
		var value string
		must(t, rows.Scan(slices.Repeat([]any{&value}, len(columns))...))
		values = append(values, value)
	}
	must(t, rows.Err())
	slices.Sort(values)
	return values
}

func (d *database) ledger(t *testing.T) []string {
	return lastColumn(t, d.admin, "SELECT id FROM ledger")
}

// prepared counts the prepared branches on the database's server whose names contain text. MySQL can crash if it lists
// them while others are being settled, so call this only without load.
func (d *database) prepared(t *testing.T, text string) int {
	query := "XA RECOVER"
	if d.kind == "postgres" {
		query = "SELECT gid FROM pg_prepared_xacts"
	}
	return len(slices.DeleteFunc(lastColumn(t, d.admin, query), func(name string) bool { return !strings.Contains(name, text) }))
}

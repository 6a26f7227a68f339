package databases

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib" // the driver pgx

	"github.com/concordat-tx/concordat/test/cluster"
)

// directDB accesses a database without an agent. It keeps no idle connections, because tests kill the server.
type directDB struct {
	*sql.DB
	dsn string
	// prepared lists the names of the server's prepared transactions.
	prepared func(context.Context) ([]string, error)
}

// schema creates accounts, one mark per committed transaction, and a counter.
var schema = []string{
	"CREATE TABLE acct (id INT PRIMARY KEY, balance BIGINT NOT NULL)",
	"CREATE TABLE mark (id VARCHAR(64) PRIMARY KEY)",
	"CREATE TABLE counter (id INT PRIMARY KEY, n BIGINT NOT NULL)",
	"INSERT INTO counter VALUES (0, 0)",
}

// newDirectDB creates a database with the given number of empty accounts.
func newDirectDB(t testing.TB, kind string, accounts int) (v *directDB) {
	t.Helper()
	ctx := cluster.Within(t, cluster.Patience)
	if kind == pg {
		name, err := postgres.NewDatabase(ctx)
		if err != nil {
			t.Fatal(err)
		}
		v = connect(t, pg, postgres.DSN(name, name))
		v.prepared = func(ctx context.Context) ([]string, error) {
			return v.text(ctx, "SELECT gid FROM pg_prepared_xacts ORDER BY prepared")
		}
	} else {
		dsn, err := mariaDB.Create(ctx)
		if err != nil {
			t.Fatal(err)
		}
		v = connect(t, maria, dsn)
		v.prepared = xaRecover
	}
	var rows []string
	for a := range accounts {
		rows = append(rows, fmt.Sprintf("(%d, 0)", a))
	}
	v.execute(t, append(slices.Clip(schema), "INSERT INTO acct VALUES "+strings.Join(rows, ", "))...)
	return v
}

func connect(t testing.TB, kind, dsn string) *directDB {
	t.Helper()
	driver, address := "pgx", dsn+"?default_query_exec_mode=simple_protocol" // supports every statement
	if kind == maria {
		driver, address = "mysql", dsn
		_ = mysql.SetLogger(&mysql.NopLogger{}) // it logs every connection that a kill ends
	}
	db, err := sql.Open(driver, address)
	if err != nil {
		t.Fatal(err)
	}
	db.SetMaxIdleConns(0)
	return &directDB{DB: db, dsn: dsn}
}

// xaRecover lists MariaDB's prepared branches as SQL literals.
func xaRecover(ctx context.Context) ([]string, error) {
	rows, err := mariaDB.Admin().QueryContext(ctx, "XA RECOVER")
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	var list []string
	for rows.Next() {
		var format, global, branch int
		var data []byte
		if err := rows.Scan(&format, &global, &branch, &data); err != nil {
			return nil, err
		}
		list = append(list, fmt.Sprintf("X'%x',X'%x',%d", data[:global], data[global:], format))
	}
	return list, rows.Err()
}

// execute executes the statements one by one.
func (v *directDB) execute(t testing.TB, statements ...string) {
	t.Helper()
	for _, s := range statements {
		if _, err := v.ExecContext(cluster.Within(t, cluster.Patience), s); err != nil {
			t.Fatalf("%s: %v", s, err)
		}
	}
}

// number returns the single integer that query selects.
func (v *directDB) number(ctx context.Context, query string) (n int64, err error) {
	err = v.QueryRowContext(ctx, query).Scan(&n)
	return n, err
}

// text reads one column.
func (v *directDB) text(ctx context.Context, query string) (list []string, err error) {
	rows, err := v.QueryContext(ctx, query)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	for rows.Next() {
		var s string
		if err := rows.Scan(&s); err != nil {
			return nil, err
		}
		list = append(list, s)
	}
	return list, rows.Err()
}

// preparedOf returns the prepared branches of a transaction in one database.
func (w *fixture) preparedOf(kind, id string) (found []string) {
	w.T.Helper()
	list, err := dbs[kind].prepared(cluster.Within(w.T, cluster.Patience))
	if err != nil {
		w.T.Fatal(err)
	}
	for _, name := range list {
		if strings.Contains(name, id) || strings.Contains(name, fmt.Sprintf("%x", id)) {
			found = append(found, name)
		}
	}
	return found
}

// nothingPrepared waits until neither server has a prepared branch.
func (w *fixture) nothingPrepared(limit time.Duration) {
	w.T.Helper()
	for _, kind := range databases {
		cluster.Eventually(w.T, limit, "nothing is prepared in "+kind, func() bool {
			list, err := dbs[kind].prepared(cluster.Within(w.T, 5*time.Second))
			return err == nil && len(list) == 0
		})
	}
}

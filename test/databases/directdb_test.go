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
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/workload"
)

// directDB accesses a database without an agent.
type directDB struct {
	*sql.DB
	dsn string
	// prepared lists the names of the server's prepared transactions.
	prepared func(context.Context) ([]string, error)
}

// schema has the tables beside those of the workload: marks, which transactions write under their ids, and a counter.
var schema = []string{
	"CREATE TABLE mark (id VARCHAR(64) PRIMARY KEY)",
	"CREATE TABLE counter (id INT PRIMARY KEY, n BIGINT NOT NULL)",
	"INSERT INTO counter VALUES (0, 0)",
}

// newDirectDB creates a database with the given number of empty accounts.
func newDirectDB(t testing.TB, kind string, accounts int) (v *directDB) {
	t.Helper()
	ctx := within(t)
	if kind == pg {
		name, err := postgres.NewDatabase(ctx)
		must(t, err)
		v = connect(t, pg, postgres.DSN(name, name))
		v.prepared = func(ctx context.Context) ([]string, error) {
			return v.text(ctx, "SELECT gid FROM pg_prepared_xacts ORDER BY prepared")
		}
	} else {
		dsn, err := mariaDB.Create(ctx)
		must(t, err)
		v = connect(t, maria, dsn)
		v.prepared = xaRecover
	}
	v.execute(t, slices.Concat(schema, workload.Tables(accounts))...)
	return v
}

// connect returns a pool that checks each connection before it reuses it, because tests kill the server.
func connect(t testing.TB, kind, dsn string) *directDB {
	t.Helper()
	if kind == maria {
		_ = mysql.SetLogger(&mysql.NopLogger{}) // it logs every connection that a kill ends
		db, err := sql.Open("mysql", dsn)
		must(t, err)
		db.SetMaxIdleConns(idleConnections)
		return &directDB{DB: db, dsn: dsn}
	}
	config, err := pgx.ParseConfig(dsn + "?default_query_exec_mode=simple_protocol") // supports every statement
	must(t, err)
	db := stdlib.OpenDB(*config, stdlib.OptionShouldPing(func(context.Context, stdlib.ShouldPingParams) bool { return true }))
	db.SetMaxIdleConns(idleConnections)
	return &directDB{DB: db, dsn: dsn}
}

// idleConnections lets all concurrent readers of a database keep theirs. A new one costs far more than a query.
const idleConnections = 6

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
		if _, err := v.ExecContext(within(t), s); err != nil {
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

// hasMark reports whether a transaction has committed its mark in one database.
func (w *fixture) hasMark(kind, id string) bool {
	w.T.Helper()
	marks, err := dbs[kind].text(within(w.T), "SELECT id FROM mark")
	must(w.T, err)
	return slices.Contains(marks, id)
}

// preparedOf returns the prepared branches of a transaction in one database.
func (w *fixture) preparedOf(kind, id string) (found []string) {
	w.T.Helper()
	list, err := dbs[kind].prepared(within(w.T))
	must(w.T, err)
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
		eventually.Within(w.T, limit, "nothing is prepared in "+kind, func() bool {
			list, err := dbs[kind].prepared(within(w.T))
			return err == nil && len(list) == 0
		})
	}
}

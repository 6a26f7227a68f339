package checksum

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/devdb"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
)

const (
	// sqlMySQLSession overrides the server's and the DSN's settings that could hide a row or a character.
	sqlMySQLSession = "SET NAMES utf8mb4, autocommit = 1, sql_select_limit = 18446744073709551615, sql_big_selects = 1, lock_wait_timeout = %.0f"

	// sqlMySQLTables needs no exception for Concordat's tables, which are in a database of their own.
	sqlMySQLTables = `SELECT t.table_name, IF(e.transactions = 'NO', e.engine, '')
FROM information_schema.tables t LEFT JOIN information_schema.engines e ON e.engine = t.engine
WHERE t.table_schema = DATABASE() AND t.table_type NOT IN ('VIEW', 'SEQUENCE') ORDER BY t.table_name`

	// sqlMySQLColumns includes invisible columns, unlike SELECT *. It omits virtual ones, which may depend on the time.
	sqlMySQLColumns = `SELECT table_name, column_name FROM information_schema.columns
WHERE table_schema = DATABASE() AND extra NOT LIKE '%VIRTUAL%' ORDER BY ordinal_position`
)

const (
	errTableDenied  = 1142
	errNoSuchTable  = 1146
	errTableRebuilt = 1412
)

type mySQL struct {
	pool *sql.DB
	conn *sql.Conn
}

func connectMySQL(ctx context.Context, db devdb.Database) (session, error) {
	config, err := myschema.ParseDSN(db.MySQL, nil)
	if err != nil {
		return nil, err
	}
	config.Timeout = cmp.Or(config.Timeout, waitLimit)
	config.ParseTime = false
	connector, err := mysql.NewConnector(config)
	if err != nil {
		return nil, myschema.ErrDSN
	}

	m := mySQL{pool: sql.OpenDB(connector)}
	if m.conn, err = m.pool.Conn(ctx); err != nil {
		return nil, errors.Join(myschema.WithAdvice(err, config), m.pool.Close())
	}
	for _, statement := range []string{fmt.Sprintf(sqlMySQLSession, waitLimit.Seconds()), "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"} {
		if _, err := m.conn.ExecContext(ctx, statement); err != nil {
			m.close()
			return nil, err
		}
	}
	return m, nil
}

func (m mySQL) list(ctx context.Context) (tables []*Table, _ error) {
	if err := m.requireDatabaseWideSelect(ctx); err != nil {
		return nil, err
	}

	columns := map[string][]string{}
	err := m.scan(ctx, sqlMySQLColumns, func(row [][]byte) {
		table := string(row[0])
		columns[table] = append(columns[table], string(row[1]))
	})
	if err != nil {
		return nil, err
	}

	err = m.scan(ctx, sqlMySQLTables, func(row [][]byte) {
		t := &Table{Name: string(row[0]), NontransactionalEngine: string(row[1])}
		t.Columns = columns[t.Name]

		var quoted []string
		for _, name := range t.Columns {
			quoted = append(quoted, myschema.Quote(name))
		}
		t.query = "SELECT " + strings.Join(quoted, ", ") + " FROM " + myschema.Quote(t.Name)
		tables = append(tables, t)
	})
	return tables, err
}

// snapshot tries again if OPTIMIZE TABLE or the like has rebuilt a table before it was locked, because InnoDB cannot
// read that table in an older snapshot. Locking first would avoid this, but a wait for a lock must not delay the snapshot.
func (m mySQL) snapshot(ctx context.Context, skip func(*Table) bool) ([]*Table, error) {
	for {
		tables, err := m.trySnapshot(ctx, skip)
		if e, ok := errors.AsType[*mysql.MySQLError](err); !ok || e.Number != errTableRebuilt {
			return tables, err
		}
	}
}

func (m mySQL) trySnapshot(ctx context.Context, skip func(*Table) bool) ([]*Table, error) {
	for _, statement := range []string{"SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ", "START TRANSACTION WITH CONSISTENT SNAPSHOT"} {
		if _, err := m.conn.ExecContext(ctx, statement); err != nil {
			return nil, err
		}
	}
	tables, err := m.list(ctx)
	if err != nil {
		return nil, err
	}
	tables = slices.DeleteFunc(tables, skip)

	for _, t := range tables { // a read keeps its metadata lock until the transaction ends
		if _, err := m.conn.ExecContext(ctx, t.query+" LIMIT 1"); err != nil {
			return nil, fmt.Errorf("lock table %s: %w", t, err)
		}
	}
	return tables, nil
}

// requireDatabaseWideSelect is needed because information_schema silently omits what the user has no privilege for.
// It reads a table that does not exist: the server admits that only to a user who may read any table of the database.
// Unlike parsing SHOW GRANTS, this accounts for roles, wildcards and partial revokes.
func (m mySQL) requireDatabaseWideSelect(ctx context.Context) error {
	_, err := m.conn.ExecContext(ctx, "SELECT * FROM concordat_"+rand.Text())
	e, isServerError := errors.AsType[*mysql.MySQLError](err)
	switch {
	case isServerError && e.Number == errNoSuchTable:
		return nil
	case !isServerError || e.Number != errTableDenied:
		return err
	}

	server, err := myschema.ReadServer(ctx, m.conn)
	if err != nil {
		return err
	}
	return fmt.Errorf("the database user cannot read all the data, because it lacks SELECT on the whole database; as an administrator, run: GRANT SELECT ON %s.* TO %s;",
		myschema.Quote(server.Database), server.User)
}

// scan uses a prepared statement, because the text protocol rounds a FLOAT to six digits.
func (m mySQL) scan(ctx context.Context, query string, each func([][]byte)) error {
	statement, err := m.conn.PrepareContext(ctx, query)
	if err != nil {
		return err
	}
	defer statement.Close()
	rows, err := statement.QueryContext(ctx)
	if err != nil {
		return err
	}
	defer rows.Close()
	columns, err := rows.Columns()
	if err != nil {
		return err
	}

	row := make([][]byte, len(columns))
	targets := make([]any, len(columns))
	for i := range row {
		targets[i] = (*sql.RawBytes)(&row[i])
	}
	for rows.Next() {
		if err := rows.Scan(targets...); err != nil {
			return err
		}
		each(row)
	}
	return rows.Err()
}

func (m mySQL) close() {
	_ = m.conn.Close() // the session has only read
	_ = m.pool.Close()
}

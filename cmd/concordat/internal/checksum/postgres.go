package checksum

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/devdb"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

// sqlPostgresTables lists tables and materialized views, whatever the role's privileges. Partitions are read through
// their parent, which is the table that the application knows. All of Concordat's tables are in its schema.
const sqlPostgresTables = `SELECT nspname, relname, coalesce(a.names, '{}'),
	format('SELECT %s FROM %s %I.%I', a.list, CASE relkind WHEN 'r' THEN 'ONLY' END, nspname, relname)
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace,
LATERAL (SELECT array_agg(attname::text ORDER BY attnum) AS names, string_agg(quote_ident(attname), ', ' ORDER BY attnum) AS list
	FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) a
WHERE relkind IN ('r', 'p', 'm') AND relispopulated AND NOT relispartition AND relpersistence <> 't'
	AND nspname NOT IN ('pg_catalog', 'information_schema', 'concordat')
ORDER BY nspname, relname`

// sqlPostgresBegin begins the session's only transaction. Its settings are local, so that none stays behind in a pooler.
// With row_security off, a policy causes an error instead of hiding rows.
const sqlPostgresBegin = `BEGIN ISOLATION LEVEL READ COMMITTED, READ ONLY; ` + pgschema.LocalSafePath + `;
SET LOCAL row_security = off; SET LOCAL extra_float_digits = 3;
SET LOCAL statement_timeout = 0; SET LOCAL idle_in_transaction_session_timeout = 0; SET LOCAL lock_timeout = %d`

// sqlPostgresUndo releases the locks that were taken since the savepoint, and makes the transaction usable after an error.
const sqlPostgresUndo = "ROLLBACK TO attempt; RELEASE attempt"

const insufficientPrivilege = "42501"

type postgres struct{ conn *pgx.Conn }

func connectPostgres(ctx context.Context, db devdb.Database) (session, error) {
	pool, err := pgschema.ParseDSN(db.Postgres)
	if err != nil {
		return nil, err
	}
	config := pool.ConnConfig
	config.ConnectTimeout = cmp.Or(config.ConnectTimeout, waitLimit)
	config.DefaultQueryExecMode = pgx.QueryExecModeExec

	conn, err := pgschema.Dial(ctx, config)
	if err != nil {
		return nil, err
	}

	p := postgres{conn}
	begin := fmt.Sprintf(sqlPostgresBegin, waitLimit.Milliseconds()) + "; " + pgschema.LocalNoTransactionTimeout(conn)
	if _, err := conn.Exec(ctx, begin); err != nil {
		p.close()
		return nil, err
	}
	return p, nil
}

func (p postgres) list(ctx context.Context) ([]*Table, error) {
	rows, _ := p.conn.Query(ctx, sqlPostgresTables) // CollectRows returns the error
	return pgx.CollectRows(rows, func(row pgx.CollectableRow) (*Table, error) {
		t := &Table{}
		return t, row.Scan(&t.Schema, &t.Name, &t.Columns, &t.query)
	})
}

func (p postgres) snapshot(ctx context.Context, skip func(*Table) bool) ([]*Table, error) {
	if _, err := p.conn.Exec(ctx, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"); err != nil {
		return nil, err
	}
	tables, err := p.list(ctx) // the first query establishes the snapshot
	if err != nil {
		return nil, err
	}
	tables = slices.DeleteFunc(tables, skip)

	// A table that cannot be locked is read without this protection. A prepared branch may hold an exclusive lock, or
	// VACUUM FULL may be waiting for one, and that branch rolls back only after the snapshot has been taken.
	for _, t := range tables {
		name := pgx.Identifier{t.Schema, t.Name}.Sanitize()
		if _, err := p.conn.Exec(ctx, "SAVEPOINT attempt; LOCK "+name+" IN ACCESS SHARE MODE NOWAIT; RELEASE attempt"); err == nil {
			continue
		}
		if _, err := p.conn.Exec(ctx, sqlPostgresUndo); err != nil {
			return nil, err
		}
	}
	return tables, nil
}

func (p postgres) scan(ctx context.Context, query string, each func([][]byte)) error {
	results := p.conn.PgConn().Exec(ctx, "SAVEPOINT attempt; "+query)
	for results.NextResult() {
		rows := results.ResultReader()
		for rows.NextRow() {
			each(rows.Values())
		}
		_, _ = rows.Close() // results has the error too
	}

	err := results.Close()
	if _, undoErr := p.conn.Exec(ctx, sqlPostgresUndo); undoErr != nil {
		return cmp.Or(err, undoErr)
	}
	if e, ok := errors.AsType[*pgconn.PgError](err); ok && e.Code == insufficientPrivilege {
		return fmt.Errorf("%w: %s", errDenied, e.Message)
	}
	return err
}

func (p postgres) close() { _ = p.conn.Close(context.Background()) }

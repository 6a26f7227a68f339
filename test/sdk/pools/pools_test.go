// Package pools compares the pools of the Go library with those that they wrap, on real servers and drivers.
// It also tests the frameworks that report a failure in a way of their own. The suite has the rules that all libraries share.
package pools

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/lib/pq"

	"github.com/concordat-tx/concordat/internal/localcluster"
	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatpgx"
	"github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

var onMySQL = flag.Bool("mysql", false, "test on MySQL instead of MariaDB")

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func is(t *testing.T, what string, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("%s: got the error %v, want %v", what, err, want)
	}
}

// A runner runs a function in a transaction.
type runner func(*testing.T, func(context.Context), ...concordat.Option) error

// databases returns one in PostgreSQL, and one in MariaDB or MySQL.
func databases(t testing.TB) (postgres, innoDB *harness.Database) {
	engine := harness.MariaDB
	if *onMySQL {
		engine = harness.MySQL
	}
	postgres = harness.StartServer(t, harness.Postgres).NewDatabase(t, "postgres")
	innoDB = harness.StartServer(t, engine).NewDatabase(t, "innodb")
	postgres.Define(t, "CREATE TABLE item (id serial PRIMARY KEY, name varchar(20), price numeric(6,2), data bytea, at timestamp)")
	innoDB.Define(t, "CREATE TABLE item (id int AUTO_INCREMENT PRIMARY KEY, name varchar(20), price decimal(6,2), data blob, at datetime)",
		"CREATE PROCEDURE two() BEGIN SELECT 1 AS a UNION SELECT 2; SELECT 'x' AS b, 'y' AS c; END")
	return postgres, innoDB
}

// start adds a cluster and agents to the databases.
func start(t testing.TB) (client *concordat.Client, postgres, innoDB *harness.Database) {
	t.Setenv("CONCORDAT_SIGNING_KEYS", strings.Repeat("k", 32))
	postgres, innoDB = databases(t)
	s := harness.Start(t, localcluster.Config{Nodes: 1}, postgres, innoDB)
	client, err := concordat.NewClient(concordat.Config{Nodes: s.URLs(), Credentials: s.ClientFile})
	must(t, err)
	t.Cleanup(client.Close)
	return client, postgres, innoDB
}

// open returns a pool with one connection, so that a wrapper that needs a second one or loses this one hangs. It is lenient,
// because the tests also use it outside transactions.
func open(t testing.TB, name, dsn string) (inner, wrapped *sql.DB) {
	inner, err := sql.Open(name, dsn)
	must(t, err)
	inner.SetMaxOpenConns(1)
	wrapped = concordat.WrapDB(inner, concordat.Lenient())
	t.Cleanup(func() { must(t, wrapped.Close()) })
	return inner, wrapped
}

// notes records what an application sees.
type notes struct{ strings.Builder }

func (n *notes) add(values ...any) {
	for _, v := range values {
		if err, ok := v.(error); ok {
			fmt.Fprintf(n, "%T(%v) ", err, err)
		} else {
			fmt.Fprintf(n, "%#v ", v)
		}
	}
	n.WriteString("\n")
}

func (n *notes) result(result sql.Result, err error) {
	if n.add(err); err == nil {
		n.add(result.RowsAffected())
		n.add(result.LastInsertId())
	}
}

// rows reads all result sets, and calls each before it scans a row.
func (n *notes) rows(each func()) func(*sql.Rows, error) {
	return func(rows *sql.Rows, err error) {
		if n.add(err); err != nil {
			return
		}
		for more := true; more; more = rows.NextResultSet() {
			types, err := rows.ColumnTypes()
			n.add(err)
			for _, t := range types {
				n.add(t.Name(), t.DatabaseTypeName(), t.ScanType().String(), fmt.Sprint(t.Length()), fmt.Sprint(t.DecimalSize()), fmt.Sprint(t.Nullable()))
			}
			for rows.Next() {
				each()
				values := make([]any, len(types))
				into := make([]any, len(types))
				for i := range into {
					into[i] = &values[i]
				}
				n.add(rows.Scan(into...), values)
			}
		}
		n.add(rows.Err(), rows.Close())
	}
}

type unsupported struct{ A int }

// observe uses much of database/sql. each is called while rows are open.
func observe(ctx context.Context, t *testing.T, db *sql.DB, name string, each func()) string {
	n := &notes{}
	rows := n.rows(each)
	insert := "INSERT INTO item (name, price, data, at) VALUES ($1, $2, $3, $4)"
	query := "SELECT * FROM item WHERE id >= $1 ORDER BY id"
	sets := "SELECT 1 AS a UNION SELECT 2 ORDER BY 1"
	switch name {
	case "mysql":
		insert = "INSERT INTO item (name, price, data, at) VALUES (?, ?, ?, ?)"
		query = "SELECT * FROM item WHERE id >= ? ORDER BY id"
		sets = "CALL two()"
		rows(db.QueryContext(ctx, "SELECT ?", uint64(1)<<63))
	case "pgx":
		rows(db.QueryContext(ctx, "SELECT @a::int[]", pgx.NamedArgs{"a": []int32{1, 2}}))
	case "postgres":
		sets += "; SELECT 'x' AS b, 'y' AS c"
	}
	row := []any{sql.NullString{String: "a", Valid: true}, 1.5, []byte{0, 1}, time.Date(2020, 1, 2, 3, 4, 5, 0, time.UTC)}
	n.add(db.PingContext(ctx))
	n.result(db.ExecContext(ctx, insert, row...))
	n.result(db.ExecContext(ctx, insert, nil, nil, []byte{}, nil))
	n.result(db.ExecContext(ctx, "INSERT INTO item (id) VALUES (1)"))
	rows(db.QueryContext(ctx, query, sql.Named("id", 2)))
	rows(db.QueryContext(ctx, query, unsupported{}))
	rows(db.QueryContext(ctx, query))
	rows(db.QueryContext(ctx, sets))
	n.add(db.QueryRowContext(ctx, "SELECT id FROM item WHERE id = 0").Scan(new(int)) == sql.ErrNoRows)

	stmt, err := db.PrepareContext(ctx, insert)
	must(t, err)
	n.result(stmt.ExecContext(ctx, row...))
	for _, commit := range []bool{false, true} {
		end := (*sql.Tx).Rollback
		if commit {
			end = (*sql.Tx).Commit
		}
		tx, err := db.BeginTx(ctx, nil)
		must(t, err)
		n.result(tx.StmtContext(ctx, stmt).Exec(row...))
		own, err := tx.Prepare(query)
		must(t, err)
		ownRows := rows
		if !commit { // a read of each beside this transaction would be a dirty read
			ownRows = n.rows(func() {})
		}
		ownRows(own.Query(4))
		ownRows(own.Query(5))
		n.add(own.Close(), end(tx), end(tx))
	}
	n.result(stmt.ExecContext(ctx, row...))
	n.add(stmt.Close())

	tx, err := db.BeginTx(ctx, &sql.TxOptions{ReadOnly: true})
	must(t, err)
	_, err = tx.Exec(insert, row...)
	n.add(err != nil, tx.Rollback())
	if name == "postgres" {
		tx, err = db.BeginTx(ctx, nil)
		must(t, err)
		stmt, err = tx.Prepare("COPY item (name) FROM STDIN")
		must(t, err)
		n.result(stmt.Exec("copied"))
		n.result(stmt.Exec())
		n.add(stmt.Close(), tx.Commit())
	}

	conn, err := db.Conn(ctx)
	must(t, err)
	stmt, err = conn.PrepareContext(ctx, insert)
	must(t, err)
	for _, end := range []string{"ROLLBACK", "COMMIT"} {
		_, err := conn.ExecContext(ctx, "BEGIN")
		n.result(stmt.ExecContext(ctx, row...))
		_, endErr := conn.ExecContext(ctx, end)
		n.add(err, endErr)
	}
	n.add(stmt.Close(), conn.Close())
	rows(db.QueryContext(ctx, query, 0))
	return n.String()
}

func same(t *testing.T, what, got, want string) {
	t.Helper()
	wanted := strings.Split(want, "\n")
	for i, line := range strings.Split(got, "\n") {
		if line != wanted[i] {
			t.Errorf("%s, line %d:\n got %s\nwant %s", what, i+1, line, wanted[i])
			return
		}
	}
}

func TestPools(t *testing.T) {
	client, postgres, innoDB := start(t)
	run := func(t *testing.T, f func(ctx context.Context), options ...concordat.Option) error {
		options = append(options, concordat.WithTimeout(time.Minute))
		_, err := client.Transaction(cluster.Within(t, cluster.Patience), func(ctx context.Context) error { f(ctx); return nil }, options...)
		return err
	}
	for name, d := range map[string]*harness.Database{"pgx": postgres, "postgres": postgres, "mysql": innoDB} {
		t.Run(name, func(t *testing.T) {
			ctx := cluster.Within(t, cluster.Patience)
			inner, wrapped := open(t, name, d.DSN)
			empty(t, d)
			want := observe(ctx, t, inner, name, func() {})
			items := fmt.Sprint(d.Column(t, "SELECT id FROM item ORDER BY id"))
			empty(t, d)
			same(t, "outside a run", observe(ctx, t, wrapped, name, func() {}), want)
			for _, buffered := range []bool{false, true} {
				empty(t, d)
				must(t, run(t, func(ctx context.Context) {
					same(t, fmt.Sprint("in a run, buffered ", buffered), observe(ctx, t, wrapped, name, func() {
						if buffered {
							must(t, wrapped.QueryRowContext(ctx, "SELECT 1").Scan(new(int)))
						}
					}), want)
				}))
				same(t, "committed", fmt.Sprint(d.Column(t, "SELECT id FROM item ORDER BY id")), items)
			}
			testOutside(t, d, name)

			defer func() { same(t, "panic", fmt.Sprint(recover()), "in Value") }()
			_ = run(t, func(ctx context.Context) {
				_, _ = wrapped.QueryContext(ctx, map[bool]string{true: "SELECT ?", false: "SELECT $1::int"}[name == "mysql"], panics{})
			})
		})
	}
	for name, test := range map[string]func(*testing.T, *harness.Database, runner){
		"pgxpool": testPgx, "pgx tracer": testPgxTracer, "Raw": testRaw, "tenant from the context": testTenantFromContext, "Echo": testEcho, "gin": testGin, "connect-go": testConnect,
		"request id in the context": testRequestIDInContext, "Fiber": testFiber, "Echo 5": testEcho5,
		"waiting arguments": testWaitingArguments, "marked connection": testMarkedConnection,
	} {
		t.Run(name, func(t *testing.T) { empty(t, postgres); test(t, postgres, run) })
	}
	for name, d := range map[string]*harness.Database{"pgx": postgres, "mysql": innoDB} {
		t.Run("default isolation "+name, func(t *testing.T) { testDefaultIsolation(t, d, name, run) })
		t.Run("read-only "+name, func(t *testing.T) { empty(t, d); testReadOnly(t, d, name, run) })
	}
	for name, d := range map[string]*harness.Database{"pgx": postgres, "postgres": postgres, "mysql": innoDB} {
		t.Run("scans "+name, func(t *testing.T) { testScans(t, d, name, run) })
		t.Run("error in a result "+name, func(t *testing.T) { testErrorInResult(t, d, sqlQuerier(t, d, name), run) })
	}
	for name, oneRow := range map[string]bool{"Query": false, "QueryRow": true} {
		t.Run("error in a result pgxpool "+name, func(t *testing.T) { testErrorInResult(t, postgres, pgxQuerier(t, postgres, oneRow), run) })
	}

	t.Run("autocommit=0", func(t *testing.T) {
		inner, wrapped := open(t, "mysql", innoDB.DSN+map[bool]string{true: "&", false: "?"}[strings.Contains(innoDB.DSN, "?")]+"autocommit=0")
		empty(t, innoDB)
		for range 2 {
			must(t, run(t, func(ctx context.Context) { _, _ = wrapped.ExecContext(ctx, "INSERT INTO item (name) VALUES ('a')") }))
		}
		var state string
		must(t, inner.QueryRow("SELECT concat(@@autocommit + 0, count(*)) FROM item").Scan(&state))
		same(t, "autocommit and rows", state, "02")
	})
}

type panics struct{}

func (panics) Value() (driver.Value, error) { panic("in Value") }

func empty(t testing.TB, d *harness.Database) {
	d.Do(t, "TRUNCATE item"+map[bool]string{true: " RESTART IDENTITY"}[d.Server.Engine == harness.Postgres])
}

// testOutside checks what only applies outside a run.
func testOutside(t *testing.T, d *harness.Database, name string) {
	ctx := cluster.Within(t, cluster.Patience)
	inner, wrapped := open(t, name, d.DSN)
	session, kill := "SELECT pg_backend_pid()", "SELECT pg_terminate_backend(%s, 60000)"
	if name == "mysql" {
		session = "SELECT connection_id()"
		kill = "KILL %s"
	}
	_, err := wrapped.PrepareContext(ctx, "nonsense")
	same(t, "Prepare reports a faulty statement", fmt.Sprint(err != nil), "true")

	// Each sql.Conn has a session. After all of them have ended, the pool replaces them without an error.
	inner.SetMaxOpenConns(8)
	inner.SetMaxIdleConns(8)
	conns := map[string]*sql.Conn{}
	for range 8 {
		conn, err := wrapped.Conn(ctx)
		must(t, err)
		var first, second string
		must(t, errors.Join(conn.QueryRowContext(ctx, session).Scan(&first), conn.QueryRowContext(ctx, session).Scan(&second)))
		same(t, "session", second, first)
		conns[first] = conn
	}
	same(t, "sessions", fmt.Sprint(len(conns), inner.Stats().InUse), "8 8")
	for id, conn := range conns {
		must(t, conn.Close())
		if name == "postgres" { // the other drivers check a connection before they use it
			d.Do(t, fmt.Sprintf(kill, id))
		}
	}
	must(t, wrapped.QueryRowContext(ctx, session).Scan(new(string)))

	if name == "mysql" {
		inner.SetMaxOpenConns(1)
		stmt, err := wrapped.PrepareContext(ctx, "SELECT ?")
		must(t, err)
		defer stmt.Close()
		prepares := func() (n int) {
			must(t, stmt.QueryRowContext(ctx, 1).Scan(new(int)))
			tx, err := wrapped.BeginTx(ctx, nil)
			must(t, err)
			must(t, errors.Join(tx.Stmt(stmt).QueryRow(1).Scan(new(int)), tx.Commit()))
			must(t, inner.QueryRow("SHOW SESSION STATUS LIKE 'Com_stmt_prepare'").Scan(new(string), &n))
			return n
		}
		same(t, "a statement is prepared once", fmt.Sprint(prepares()), fmt.Sprint(prepares()))
	}
	cancelled, cancel := context.WithCancel(ctx)
	_, err = wrapped.BeginTx(cancelled, nil)
	cancel()
	must(t, err)
	eventually.True(t, "all connections are back", func() bool { return inner.Stats().InUse == 0 })
}

// dbtx is what sqlc needs, and transactions.
type dbtx interface {
	Query(context.Context, string, ...any) (pgx.Rows, error)
	QueryRow(context.Context, string, ...any) pgx.Row
	SendBatch(context.Context, *pgx.Batch) pgx.BatchResults
	CopyFrom(context.Context, pgx.Identifier, []string, pgx.CopyFromSource) (int64, error)
	Begin(context.Context) (pgx.Tx, error)
}

func observePgx(ctx context.Context, t *testing.T, db dbtx, each func()) string {
	n := &notes{}
	const insert = "INSERT INTO item (name) VALUES ($1) RETURNING id"
	n.add(db.CopyFrom(ctx, pgx.Identifier{"item"}, []string{"name", "data"}, pgx.CopyFromRows([][]any{{"a", []byte{}}, {nil, nil}})))
	n.add(db.QueryRow(ctx, "SELECT 1 WHERE false").Scan(new(int)))
	n.add(db.QueryRow(ctx, "SELECT 'a'").Scan(new(int)))
	n.add(db.QueryRow(ctx, "INSERT INTO item (id) VALUES (1)").Scan())
	for _, last := range []string{"SELECT 1", "SELECT 1 / (id - id) FROM item", "nonsense"} {
		batch := &pgx.Batch{}
		batch.Queue(insert, "first")
		batch.Queue(insert, "second").QueryRow(func(row pgx.Row) error { var id int; n.add(row.Scan(&id), id); return nil })
		batch.Queue(last)
		results := db.SendBatch(ctx, batch)
		n.add(results.Exec())
		n.add(results.Close(), results.Close())
	}
	batch := &pgx.Batch{}
	batch.BeginTx(pgx.TxOptions{})
	batch.Queue(insert, "undone")
	results := db.SendBatch(ctx, batch)
	n.add(results.Close(), results.Tx().Rollback(ctx))

	for _, statement := range []string{"SELECT 1", "nonsense"} {
		tx, err := db.Begin(ctx)
		must(t, err)
		n.add(tx.Exec(ctx, insert, "outer"))
		for _, last := range []string{"SELECT 1", "nonsense"} {
			n.add(pgx.BeginFunc(ctx, tx, func(tx pgx.Tx) error {
				n.add(tx.Exec(ctx, insert, "inner"))
				_, err := tx.Exec(ctx, last)
				return err
			}))
		}
		n.add(tx.Exec(ctx, statement))
		n.add(tx.Commit(ctx), tx.Rollback(ctx))
	}
	rows, _ := db.Query(ctx, "SELECT id, name, data FROM item ORDER BY id")
	for rows.Next() {
		each()
		n.add(rows.Values())
		item, err := pgx.RowToStructByName[struct {
			ID   int
			Name sql.NullString
			Data []byte
		}](rows)
		n.add(item, err, rows.RawValues())
	}
	n.add(rows.Err(), rows.CommandTag())
	return n.String()
}

func testPgx(t *testing.T, d *harness.Database, run runner) {
	ctx := cluster.Within(t, cluster.Patience)
	config, err := pgxpool.ParseConfig(d.DSN)
	must(t, err)
	config.MaxConns = 1
	inner, err := pgxpool.NewWithConfig(ctx, config)
	must(t, err)
	defer inner.Close()
	wrapped := concordatpgx.Wrap(inner, concordat.Lenient())
	empty(t, d)
	want := observePgx(ctx, t, inner, func() {})
	empty(t, d)
	same(t, "outside a run", observePgx(ctx, t, wrapped, func() {}), want)
	for _, buffered := range []bool{false, true} {
		empty(t, d)
		must(t, run(t, func(ctx context.Context) {
			same(t, fmt.Sprint("in a run, buffered ", buffered), observePgx(ctx, t, wrapped, func() {
				if buffered {
					must(t, wrapped.QueryRow(ctx, "SELECT 1").Scan(new(int)))
				}
			}), want)
		}))
	}
	cached := func() (n int) {
		must(t, run(t, func(ctx context.Context) {
			_, _ = wrapped.Exec(ctx, "DELETE FROM item WHERE id = (SELECT min(id) FROM item)")
		}))
		must(t, inner.QueryRow(ctx, "SELECT count(*) FROM pg_prepared_statements WHERE statement NOT LIKE '%branch_outcome($1, $2)'").Scan(&n))
		return n
	}
	same(t, "a run adds nothing to the statement cache", fmt.Sprint(cached()), fmt.Sprint(cached()))

	tx, err := wrapped.Begin(ctx)
	must(t, err)
	defer tx.Rollback(ctx)
	err = run(t, func(ctx context.Context) { _, _ = tx.Exec(ctx, "DELETE FROM item") })
	same(t, "a transaction without the run's context", fmt.Sprint(errors.Is(err, concordat.ErrRollbackOnly)), "true")
}

// spanTracer records the span in the context of one statement.
type spanTracer struct{ notes }

type spanKey struct{}

func (s *spanTracer) TraceQueryStart(ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	if data.SQL == "SELECT 'traced'" {
		s.add(ctx.Value(spanKey{}))
	}
	return ctx
}

func (*spanTracer) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

func testPgxTracer(t *testing.T, d *harness.Database, run runner) {
	config, err := pgxpool.ParseConfig(d.DSN)
	must(t, err)
	tracer := &spanTracer{}
	config.ConnConfig.Tracer = tracer
	inner, err := pgxpool.NewWithConfig(t.Context(), config)
	must(t, err)
	defer inner.Close()

	wrapped := concordatpgx.Wrap(inner)
	query := func(ctx context.Context, span string) {
		must(t, wrapped.QueryRow(context.WithValue(ctx, spanKey{}, span), "SELECT 'traced'").Scan(new(string)))
	}
	query(concordat.Outside(t.Context()), "outside")
	must(t, run(t, func(ctx context.Context) { query(ctx, "inside") }))
	same(t, "spans", fmt.Sprint(strings.Fields(tracer.String())), `["outside" "inside"]`)
}

// BenchmarkOutsideARun reports the time of a query through the wrapper, relative to the pool itself. They take turns,
// so that other load affects both.
func BenchmarkOutsideARun(b *testing.B) {
	_, postgres, innoDB := start(b)
	for name, d := range map[string]*harness.Database{"pgx": postgres, "mysql": innoDB} {
		inner, wrapped := open(b, name, d.DSN)
		for i := range 100 {
			d.Do(b, fmt.Sprintf("INSERT INTO item (name, price) VALUES ('item %d', 1)", i))
		}
		query := "SELECT id, name, price FROM item WHERE id <= " + map[string]string{"pgx": "$1", "mysql": "?"}[name]
		for _, n := range []int{1, 100} {
			b.Run(fmt.Sprint(name, "/rows=", n), func(b *testing.B) {
				var times [2][]time.Duration
				for i := 0; b.Loop(); i++ {
					begun := time.Now()
					rows, err := []*sql.DB{inner, wrapped}[i%2].QueryContext(b.Context(), query, n)
					for err == nil && rows.Next() {
						err = rows.Scan(new(int), new(string), new(float64))
					}
					must(b, err)
					times[i%2] = append(times[i%2], time.Since(begun))
				}
				median := func(d []time.Duration) float64 { slices.Sort(d); return float64(d[len(d)/2]) }
				b.ReportMetric(median(times[0]), "direct-ns")
				b.ReportMetric(median(times[1])/median(times[0]), "wrapped/direct")
			})
		}
	}
}

package pools

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/jackc/pgx/v5/tracelog"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatpgx"
	"github.com/concordat-tx/concordat/test/sdk/harness"
)

func testRaw(t *testing.T, d *harness.Database, run runner) {
	_, db := open(t, "pgx", d.DSN)
	copyItem := func(ctx context.Context, name string) {
		conn, err := db.Conn(ctx)
		must(t, err)
		defer conn.Close()

		must(t, concordat.Raw(ctx, conn, func(driverConn any) error {
			_, err := driverConn.(*stdlib.Conn).Conn().CopyFrom(ctx, pgx.Identifier{"item"}, []string{"name"}, pgx.CopyFromRows([][]any{{name}}))
			return err
		}))
	}

	copyItem(t.Context(), "outside")
	must(t, run(t, func(ctx context.Context) { copyItem(ctx, "committed") }))
	err := run(t, func(ctx context.Context) { copyItem(ctx, "undone"); must(t, concordat.SetRollbackOnly(ctx)) })
	is(t, "the last run", err, concordat.ErrRollbackOnly)
	same(t, "items", names(t, d), "outside committed")

	inner, err := pgxpool.New(t.Context(), d.DSN)
	must(t, err)
	defer inner.Close()
	pool := concordatpgx.Wrap(inner)

	err = run(t, func(ctx context.Context) {
		must(t, pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
			_, err := tx.Conn().Exec(ctx, "SET LOCAL app.tenant = 'unseen'")
			return err
		}))
		_, _ = pool.Exec(ctx, "INSERT INTO item (name) VALUES (current_setting('app.tenant'))")
	})
	is(t, "after SET LOCAL on the driver's connection", err, concordat.ErrRollbackOnly)
	same(t, "items", names(t, d), "")
}

// Row-level security often takes the tenant from the context with which a connection is acquired.
func testTenantFromContext(t *testing.T, d *harness.Database, run runner) {
	type tenant struct{ name string }
	as := func(ctx context.Context, name string) context.Context {
		ctx, cancel := context.WithCancel(context.WithValue(ctx, tenant{}, &tenant{name}))
		t.Cleanup(cancel)
		return ctx
	}
	hook := func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, "SELECT set_config('app.tenant', $1, false)", ctx.Value(tenant{}).(*tenant).name)
		return err
	}

	config, err := pgxpool.ParseConfig(d.DSN)
	must(t, err)
	config.PrepareConn = func(ctx context.Context, conn *pgx.Conn) (bool, error) { return true, hook(ctx, conn) }
	inner, err := pgxpool.NewWithConfig(t.Context(), config)
	must(t, err)
	defer inner.Close()

	func() {
		defer func() { mentions(t, fmt.Errorf("%v", recover()), "TenantFrom") }()
		concordatpgx.Wrap(inner)
	}()

	declared := concordat.TenantFrom(func(ctx context.Context) string { return ctx.Value(tenant{}).(*tenant).name })
	db := concordatpgx.Wrap(inner, declared)
	std := concordat.WrapDB(stdlib.OpenDB(*config.ConnConfig, stdlib.OptionAfterConnect(hook), stdlib.OptionResetSession(hook)), declared)
	defer std.Close()

	const insert = "INSERT INTO item (name) VALUES (current_setting('app.tenant'))"
	for name, add := range map[string]func(context.Context){
		"database/sql": func(ctx context.Context) { _, _ = std.ExecContext(ctx, insert) },
		"pgx":          func(ctx context.Context) { _, _ = db.Exec(ctx, insert) },
		"Acquire": func(ctx context.Context) {
			conn, err := db.Acquire(ctx)
			must(t, err)
			defer conn.Release()
			_, _ = conn.Exec(as(ctx, "ignored"), insert)
		},
	} {
		must(t, run(t, func(ctx context.Context) { add(as(ctx, "a")); add(as(ctx, "a")) }))
		is(t, name, run(t, func(ctx context.Context) { add(as(ctx, "a")); add(as(ctx, "b")) }), concordat.ErrRollbackOnly)
		same(t, name, names(t, d), "a a")

		// The hook runs only for the first call of a hold. This service even reuses the object that names the tenant.
		var reused tenant
		url := serve(t, newService(t).Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
			reused.name = req.URL.Path[1:]
			add(context.WithValue(req.Context(), tenant{}, &reused))
		})))
		for second, want := range map[string]error{"/a": nil, "/b": concordat.ErrRollbackOnly, "/": concordat.ErrRollbackOnly} {
			is(t, name+second, run(t, func(ctx context.Context) { post(ctx, url+"/a"); post(ctx, url+second) }, concordat.WithHold()), want)
		}
		same(t, name+", held", names(t, d), "a a")
	}

	must(t, run(t, func(ctx context.Context) {
		_, err := db.Exec(as(ctx, "a"), insert)
		must(t, err)
		must(t, pgx.BeginFunc(as(ctx, "a"), db, func(tx pgx.Tx) error {
			_, setErr := tx.Exec(ctx, "SET LOCAL app.tenant = 'own'")
			_, err := tx.Exec(ctx, insert)
			return errors.Join(setErr, err)
		}))
	}))
	same(t, "SET LOCAL overrides the hook", names(t, d), "a own")
}

// A pool reads values from the context that are no tenant, as a logger does. They may differ between statements and calls.
func testRequestIDInContext(t *testing.T, d *harness.Database, run runner) {
	type requestID struct{}
	config, err := pgx.ParseConfig(d.DSN)
	must(t, err)
	config.Tracer = &tracelog.TraceLog{
		LogLevel: tracelog.LogLevelInfo,
		Logger:   tracelog.LoggerFunc(func(ctx context.Context, _ tracelog.LogLevel, _ string, _ map[string]any) { ctx.Value(requestID{}) }),
	}
	db := concordat.WrapDB(stdlib.OpenDB(*config)) // it has no connection yet, so the first call opens one
	defer db.Close()

	url := serve(t, newService(t).Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		_, err := db.ExecContext(context.WithValue(req.Context(), requestID{}, req.URL.Path), insertItem, "logged")
		is(t, "insert", err, nil)
	})))
	must(t, run(t, func(ctx context.Context) { post(ctx, url+"/1"); post(ctx, url+"/2") }, concordat.WithHold()))
	same(t, "items", names(t, d), "logged logged")
}

// A transaction without options expects the session's isolation level, not the weaker one of an earlier transaction.
func testDefaultIsolation(t *testing.T, d *harness.Database, driver string, run runner) {
	_, db := open(t, driver, d.DSN)
	for first, want := range map[sql.IsolationLevel]error{sql.LevelRepeatableRead: nil, sql.LevelReadUncommitted: concordat.ErrRollbackOnly} {
		err := run(t, func(ctx context.Context) {
			for _, options := range []*sql.TxOptions{{Isolation: first}, nil} {
				if tx, err := db.BeginTx(ctx, options); err == nil {
					must(t, tx.Commit())
				}
			}
		})
		is(t, "after "+first.String(), err, want)
	}
}

// A read-only transaction cannot write through a procedure, and leaves the branch writable.
func testReadOnly(t *testing.T, d *harness.Database, driver string, run runner) {
	const insert = "INSERT INTO item (name) VALUES ('a')"
	d.Define(t, "CREATE PROCEDURE add_item() "+map[string]string{"pgx": "LANGUAGE sql AS $$" + insert + "$$", "mysql": insert}[driver])
	_, db := open(t, driver, d.DSN)
	readOnly := func(ctx context.Context, statement string) error {
		tx, err := db.BeginTx(ctx, &sql.TxOptions{ReadOnly: true})
		must(t, err)
		_, err = tx.Exec(statement)
		return errors.Join(err, tx.Commit())
	}

	must(t, run(t, func(ctx context.Context) {
		_, err := db.ExecContext(ctx, "CALL add_item()")
		must(t, errors.Join(err, readOnly(ctx, "SELECT count(*) FROM item GROUP BY name")))
	}))
	same(t, "items", names(t, d), "a")

	_ = run(t, func(ctx context.Context) {
		same(t, "refused", fmt.Sprint(readOnly(ctx, "CALL add_item()") != nil), "true")
	})
	same(t, "items", names(t, d), "")
}

// The databases of this test have no agent.
func TestTestMode(t *testing.T) {
	postgres, innoDB := databases(t)
	client := concordat.NewTestClient(concordat.TestConfig{})
	inTransaction := func(observe func(context.Context) string) (seen string) {
		_, err := client.Transaction(t.Context(), func(ctx context.Context) error { seen = observe(ctx); return nil }, concordat.WithTimeout(time.Minute))
		must(t, err)
		return seen
	}

	for name, d := range map[string]*harness.Database{"pgx": postgres, "postgres": postgres, "mysql": innoDB} {
		inner, wrapped := open(t, name, d.DSN)
		want := observe(t.Context(), t, inner, name, func() {}) + ids(t, d)
		got := inTransaction(func(ctx context.Context) string { return observe(ctx, t, wrapped, name, func() {}) }) + ids(t, d)
		same(t, name, got, want)
	}

	inner, err := pgxpool.New(t.Context(), postgres.DSN)
	must(t, err)
	defer inner.Close()
	want := observePgx(t.Context(), t, inner, func() {}) + ids(t, postgres)
	got := inTransaction(func(ctx context.Context) string { return observePgx(ctx, t, concordatpgx.Wrap(inner), func() {}) }) + ids(t, postgres)
	same(t, "pgxpool", got, want)

	t.Run("survey", func(t *testing.T) { testSurveyedSnapshots(t, innoDB) })
}

// ids returns the committed items, and deletes them.
func ids(t *testing.T, d *harness.Database) string {
	defer empty(t, d)
	return fmt.Sprint(d.Column(t, "SELECT id FROM item ORDER BY id"))
}

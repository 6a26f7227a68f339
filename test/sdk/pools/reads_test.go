package pools

import (
	"context"
	"database/sql"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatpgx"
	"github.com/concordat-tx/concordat/test/sdk/harness"
)

func openPgx(t *testing.T, d *harness.Database, size int32) *concordatpgx.Pool {
	config, err := pgxpool.ParseConfig(d.DSN)
	must(t, err)
	config.MaxConns = size
	inner, err := pgxpool.NewWithConfig(t.Context(), config)
	must(t, err)
	t.Cleanup(inner.Close)
	return concordatpgx.Wrap(inner)
}

// postWithoutHeader runs a handler as a POST request without a transaction header, and returns its status.
func postWithoutHeader(t *testing.T, handler func(context.Context)) int {
	service, err := concordat.NewService(concordat.ServiceConfig{})
	must(t, err)
	response := httptest.NewRecorder()
	service.Middleware(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { handler(r.Context()) })).
		ServeHTTP(response, httptest.NewRequest(http.MethodPost, "/", nil))
	return response.Code
}

// testWaitingArguments shows that a read waits however the driver gets its arguments.
func testWaitingArguments(t *testing.T, d *harness.Database, run runner) {
	d.Do(t, "INSERT INTO item (name, data, at) VALUES ('old', 'x', '2020-01-01')")
	pool := openPgx(t, d, 2)
	_, db := open(t, "pgx", d.DSN)
	prepared, err := db.Prepare("SELECT name FROM item WHERE id = $1;")
	must(t, err)
	defer prepared.Close()

	onPool := func(text string, args ...any) func(context.Context) pgx.Row {
		return func(ctx context.Context) pgx.Row { return pool.QueryRow(ctx, text, args...) }
	}
	for name, read := range map[string]func(context.Context) pgx.Row{
		"typed":    onPool("SELECT name FROM item WHERE id = ANY($1) AND data = $2 AND at < $3 -- note", []int32{1, 2}, []byte("x"), time.Now()),
		"named":    onPool("SELECT name FROM item WHERE id = @id", pgx.NamedArgs{"id": 1}),
		"simple":   onPool("SELECT name FROM item WHERE id = $1", pgx.QueryExecModeSimpleProtocol, 1),
		"prepared": func(ctx context.Context) pgx.Row { return prepared.QueryRowContext(ctx, 1) },
	} {
		var first sync.WaitGroup
		written := make(chan error)
		first.Go(func() {
			is(t, "the first transaction", run(t, func(ctx context.Context) {
				_, err := pool.Exec(ctx, "UPDATE item SET name = $1", name)
				written <- err
				harness.Linger()
			}), nil)
		})

		var got string
		is(t, "the write", <-written, nil)
		is(t, name, run(t, func(ctx context.Context) { is(t, name, read(ctx).Scan(&got), nil) }), nil)
		first.Wait()
		same(t, "the row", got, name)
	}
}

// testMarkedConnection takes a session lock outside a run in each way that pgx has. A rollback must not release it.
func testMarkedConnection(t *testing.T, d *harness.Database, run runner) {
	const lock = "SELECT pg_try_advisory_lock(81)"
	ctx := concordat.Outside(t.Context())

	for name, take := range map[string]func(*concordatpgx.Pool) error{
		"Exec":     func(p *concordatpgx.Pool) error { _, err := p.Exec(ctx, lock); return err },
		"QueryRow": func(p *concordatpgx.Pool) error { return p.QueryRow(ctx, lock).Scan(new(bool)) },
		"Query": func(p *concordatpgx.Pool) error {
			rows, _ := p.Query(ctx, lock)
			rows.Close()
			return rows.Err()
		},
		"SendBatch": func(p *concordatpgx.Pool) error {
			return p.SendBatch(ctx, &pgx.Batch{QueuedQueries: []*pgx.QueuedQuery{{SQL: lock}}}).Close()
		},
		"Begin": func(p *concordatpgx.Pool) error {
			return pgx.BeginFunc(ctx, p, func(tx pgx.Tx) error { _, err := tx.Exec(ctx, lock); return err })
		},
		"Acquire": func(p *concordatpgx.Pool) error {
			conn, err := p.Acquire(ctx)
			if err == nil {
				defer conn.Release()
				_, err = conn.Exec(ctx, lock)
			}
			return err
		},
	} {
		pool := openPgx(t, d, 1)
		must(t, take(pool))
		is(t, name, run(t, func(ctx context.Context) {
			_, err := pool.Exec(ctx, "SELECT pg_advisory_lock(82)")
			must(t, err)
			must(t, concordat.SetRollbackOnly(ctx))
		}), concordat.ErrRollbackOnly)

		var held string
		must(t, pool.QueryRow(ctx, "SELECT concat(pg_advisory_unlock(81), pg_advisory_unlock(82))").Scan(&held))
		same(t, "the locks after "+name, held, "tf")
	}
}

// testSurveyedSnapshots needs test mode, and a database in MariaDB or MySQL.
func testSurveyedSnapshots(t *testing.T, d *harness.Database) {
	file := filepath.Join(t.TempDir(), "records")
	must(t, os.WriteFile(file, nil, 0o600))
	t.Setenv("CONCORDAT_SURVEY", file)
	inner, db := open(t, "mysql", d.DSN)
	_, err := inner.Exec("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
	must(t, err)

	const load, save = "SELECT count(*) FROM item", "INSERT INTO item (name) VALUES ('a')"
	survey := func(transactions ...string) string {
		status := postWithoutHeader(t, func(ctx context.Context) {
			for _, text := range transactions {
				if tx, err := db.BeginTx(ctx, &sql.TxOptions{}); err == nil {
					_, _ = tx.Exec(text)
					_ = tx.Commit()
				}
			}
		})
		records, err := os.ReadFile(file)
		must(t, err)
		return fmt.Sprint(status, " ", strings.Contains(string(records), `"refusal"`), " ", ids(t, d))
	}
	same(t, "load, then save", survey(load, save), "200 false [1]")
	same(t, "save, then load", survey(save, load), "500 true []")
}

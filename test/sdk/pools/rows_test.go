package pools

import (
	"context"
	"fmt"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatpgx"
	"github.com/concordat-tx/concordat/test/sdk/harness"
)

// failingQuery fails at its second row, when the call that has sent it has already returned.
const failingQuery = "SELECT (SELECT b.id FROM item b WHERE b.id <= a.id) FROM item a ORDER BY a.id"

// A querier is one way to use a pool. query sends failingQuery, and read returns the error of its result.
type querier struct {
	exec  func(ctx context.Context, statement string) error
	query func(ctx context.Context) (read func() error, discard func())
}

func readAll(rows interface {
	Next() bool
	Err() error
}) func() error {
	return func() error {
		for rows.Next() {
		}
		return rows.Err()
	}
}

func sqlQuerier(t *testing.T, d *harness.Database, driver string) querier {
	_, db := open(t, driver, d.DSN)
	return querier{
		exec: func(ctx context.Context, statement string) error {
			_, err := db.ExecContext(ctx, statement)
			return err
		},
		query: func(ctx context.Context) (func() error, func()) {
			rows, err := db.QueryContext(ctx, failingQuery)
			must(t, err)
			return readAll(rows), func() { _ = rows.Close() }
		},
	}
}

func pgxQuerier(t *testing.T, d *harness.Database, oneRow bool) querier {
	config, err := pgxpool.ParseConfig(d.DSN)
	must(t, err)
	config.MaxConns = 1
	inner, err := pgxpool.NewWithConfig(t.Context(), config)
	must(t, err)
	t.Cleanup(inner.Close)

	pool := concordatpgx.Wrap(inner)
	return querier{
		exec: func(ctx context.Context, statement string) error {
			_, err := pool.Exec(ctx, statement)
			return err
		},
		query: func(ctx context.Context) (func() error, func()) {
			if oneRow {
				row := pool.QueryRow(ctx, failingQuery)
				return func() error { return row.Scan(new(int)) }, func() {}
			}
			rows, err := pool.Query(ctx, failingQuery)
			must(t, err)
			return readAll(rows), rows.Close
		},
	}
}

// A statement of another goroutine can make the library buffer a result at any moment. That must not decide the
// outcome: the run commits if the application has received the result's error, and only then.
func testErrorInResult(t *testing.T, d *harness.Database, db querier, run runner) {
	for _, c := range []struct{ buffered, received bool }{{false, false}, {false, true}, {true, false}, {true, true}} {
		empty(t, d)
		err := run(t, func(ctx context.Context) {
			must(t, db.exec(ctx, "INSERT INTO item (id) VALUES (1), (2)"))
			read, discard := db.query(ctx)
			if c.buffered {
				must(t, db.exec(ctx, "SELECT 1"))
			}
			if c.received {
				mentions(t, read(), "more than")
			}
			discard()
			_ = db.exec(ctx, "INSERT INTO item (id) VALUES (3)")
		})

		what := fmt.Sprintf("%+v", c)
		if c.received {
			is(t, what, err, nil)
			same(t, what, ids(t, d), "[1 2 3]")
		} else {
			is(t, what, err, concordat.ErrRollbackOnly)
			same(t, what, ids(t, d), "[]")
		}

		// The pool's only connection must not answer its next user with a response that was left unread.
		outside := concordat.Outside(t.Context())
		mentions(t, db.exec(outside, "SELECT * FROM absent"), "absent")
		must(t, db.exec(outside, "SELECT 1"))
	}
}

package concordatpgx

import (
	"context"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
)

// session implements branch.Conn with a pgxpool connection. The library sends its own SQL through it, for example to
// begin and prepare a branch.
type session struct{ conn *pgxpool.Conn }

func connector(pool *pgxpool.Pool) func(context.Context) (branch.Conn, error) {
	return func(ctx context.Context) (branch.Conn, error) {
		conn, err := pool.Acquire(ctx)
		if err != nil {
			return nil, err
		}
		return &session{conn}, nil
	}
}

func (s *session) Exec(ctx context.Context, sql string) error {
	_, err := s.conn.Exec(ctx, sql) // without arguments, pgx uses the simple protocol
	return err
}

// Query returns the last column of each row, which must be text.
func (s *session) Query(ctx context.Context, sql string, args ...any) ([]string, error) {
	rows, _ := s.conn.Query(ctx, sql, args...) // CollectRows reports the error
	return pgx.CollectRows(rows, func(row pgx.CollectableRow) (string, error) {
		values := row.RawValues() // a text value is the same in the text and binary formats
		return string(values[len(values)-1]), nil
	})
}

// Begin begins an ordinary transaction for test mode, and returns the function that ends it.
func (s *session) Begin(ctx context.Context, isolation string) (func(commit bool) error, error) {
	tx, err := s.conn.BeginTx(ctx, pgx.TxOptions{IsoLevel: pgx.TxIsoLevel(strings.ToLower(isolation))})
	if err != nil {
		return nil, err
	}
	return func(commit bool) error {
		if commit {
			return tx.Commit(ctx)
		}
		return tx.Rollback(ctx)
	}, nil
}

// Physical identifies the underlying connection, which stays the same across checkouts.
func (s *session) Physical() any { return s.conn.Conn() }

// Release returns the connection to the pool. With discard, it closes the connection first, so that the pool destroys
// it.
func (s *session) Release(discard bool) {
	if discard {
		_ = s.conn.Conn().PgConn().Conn().Close() // close the socket first, so that the next line cannot block
		_ = s.conn.Conn().Close(context.Background())
	}
	s.conn.Release()
}

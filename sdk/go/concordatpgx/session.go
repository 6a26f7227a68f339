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
type session struct {
	ownSQL
	conn *pgxpool.Conn
}

func connector(pool *pgxpool.Pool) func(context.Context) (branch.Conn, error) {
	return func(ctx context.Context) (branch.Conn, error) {
		conn, err := pool.Acquire(ctx)
		if err != nil {
			return nil, err
		}
		return &session{ownSQL{conn}, conn}, nil
	}
}

// ownSQL implements branch.Querier.
type ownSQL struct{ on querier }

func (o ownSQL) Exec(ctx context.Context, sql string, args ...any) error {
	_, err := o.on.Exec(ctx, sql, args...) // without arguments, pgx uses the simple protocol
	return err
}

func (o ownSQL) Query(ctx context.Context, sql string, args ...any) ([]branch.Row, error) {
	rows, _ := o.on.Query(ctx, sql, args...) // CollectRows reports the error
	return pgx.CollectRows(rows, func(row pgx.CollectableRow) (values branch.Row, _ error) {
		for _, value := range row.RawValues() { // a text value is the same in the text and binary formats
			values = append(values, string(value))
		}
		return values, nil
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

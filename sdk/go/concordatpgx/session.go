package concordatpgx

import (
	"context"
	"errors"
	"reflect"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// session is the connection of a branch.
type session struct {
	conn *pgxpool.Conn

	hook func(context.Context, *pgx.Conn) (bool, error) // with which the pool prepares a connection; may be nil
	// acquirer is the application's context for which the pool has called hook. It is nil once another has been seen.
	acquirer context.Context
}

type acquirerKey struct{}

// withAcquirer lets the connector recognize the application's context under those that are derived from it.
func withAcquirer(ctx context.Context) context.Context {
	return context.WithValue(ctx, acquirerKey{}, ctx)
}

func connector(pool *pgxpool.Pool) func(context.Context) (request.Conn, error) {
	config := pool.Config()
	hook := config.PrepareConn
	//lint:ignore SA1019 applications still use it
	if before := config.BeforeAcquire; hook == nil && before != nil {
		hook = func(ctx context.Context, conn *pgx.Conn) (bool, error) { return before(ctx, conn), nil }
	}

	return func(ctx context.Context) (request.Conn, error) {
		conn, err := pool.Acquire(ctx)
		if err != nil {
			return nil, err
		}
		acquirer, _ := ctx.Value(acquirerKey{}).(context.Context)
		return &session{conn: conn, hook: hook, acquirer: acquirer}, nil
	}
}

// prepareFor calls the pool's hook as if the connection were acquired with another context, which may name another
// tenant. From then on it does so for every statement, because a rollback to a savepoint undoes what the hook has set.
func (s *session) prepareFor(ctx, acquirer context.Context) error {
	const failedTransaction = 'E' // it accepts only a rollback
	if s.hook == nil || s.conn.Conn().PgConn().TxStatus() == failedTransaction {
		return nil
	}
	if reflect.ValueOf(acquirer).Comparable() && acquirer == s.acquirer {
		return nil
	}
	s.acquirer = nil

	withValues, cancel := context.WithCancel(context.WithoutCancel(acquirer))
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()

	usable, err := s.hook(withValues, s.conn.Conn())
	if err == nil && !usable {
		return errors.New("it returned false")
	}
	return err
}

func (s *session) Exec(ctx context.Context, sql string) error {
	_, err := s.conn.Exec(ctx, sql) // without arguments, pgx uses the simple protocol
	return err
}

func (s *session) Query(ctx context.Context, sql string, args ...any) ([]string, error) {
	rows, _ := s.conn.Query(ctx, sql, args...) // rows has the error
	return pgx.CollectRows(rows, func(row pgx.CollectableRow) (string, error) {
		values := row.RawValues() // text is the same in both formats
		return string(values[len(values)-1]), nil
	})
}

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

func (s *session) Release(discard bool) {
	if discard {
		_ = s.conn.Conn().PgConn().Conn().Close()
		_ = s.conn.Conn().Close(context.Background())
	}
	s.conn.Release()
}

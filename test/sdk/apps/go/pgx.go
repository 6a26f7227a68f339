package main

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatpgx"
	generated "github.com/concordat-tx/concordat/test/sdk/apps/go/sqlc/pgx"
)

// pgxSession uses a pgx pool, directly or through the code that sqlc has generated.
type pgxSession struct {
	db interface {
		generated.DBTX
		SendBatch(context.Context, *pgx.Batch) pgx.BatchResults
		CopyFrom(context.Context, pgx.Identifier, []string, pgx.CopyFromSource) (int64, error)
	}
	sqlc bool
}

// beginner is a pool or one of its connections.
type beginner interface {
	BeginTx(context.Context, pgx.TxOptions) (pgx.Tx, error)
}

func openPgx(dsn string, sqlc bool, options []concordat.DBOption) (pool, error) {
	db, err := pgxpool.New(context.Background(), dsn)
	if err != nil {
		return pool{}, err
	}
	wrapped := concordatpgx.Wrap(db, options...)
	return pool{
		session: pgxSession{wrapped, sqlc},
		inUse:   func() int { return int(db.Stat().AcquiredConns()) },
		connect: func(ctx context.Context) (session, func(), error) {
			conn, err := wrapped.Acquire(ctx)
			return pgxSession{conn, sqlc}, func() { conn.Release() }, err
		},
	}, nil
}

func (s pgxSession) add(ctx context.Context, row, n int64) error {
	if s.sqlc {
		return generated.New(s.db).Add(ctx, generated.AddParams{ID: row, N: n})
	}
	batch := &pgx.Batch{}
	batch.Queue("UPDATE accounts SET balance = balance + $1 WHERE id = $2", n, row)
	return s.db.SendBatch(ctx, batch).Close()
}

func (s pgxSession) insert(ctx context.Context, row, n int64) error {
	if s.sqlc {
		return generated.New(s.db).Insert(ctx, generated.InsertParams{ID: row, Balance: n})
	}
	_, err := s.db.Exec(ctx, "INSERT INTO accounts VALUES ($1, $2)", row, n)
	return err
}

func (s pgxSession) read(ctx context.Context, row int64, lock bool) (balance int64, err error) {
	if s.sqlc {
		return readWith(ctx, generated.New(s.db), row, lock)
	}
	err = s.db.QueryRow(ctx, selectBalance(lock), row).Scan(&balance)
	return balance, err
}

func (s pgxSession) exec(ctx context.Context, text string) (int64, error) {
	tag, err := s.db.Exec(ctx, text)
	return tag.RowsAffected(), err
}

func (s pgxSession) query(ctx context.Context, text string) (rows, func(), error) {
	rows, err := s.db.Query(ctx, text)
	return rows, func() { rows.Close() }, err
}

func (s pgxSession) begin(ctx context.Context, options sql.TxOptions) (_ session, _ func(bool) error, err error) {
	var tx pgx.Tx
	if outer, nested := s.db.(pgx.Tx); nested {
		tx, err = outer.Begin(ctx)
	} else {
		tx, err = s.db.(beginner).BeginTx(ctx, pgxOptions(options))
	}
	return pgxSession{tx, s.sqlc}, func(commit bool) error {
		if commit {
			return tx.Commit(ctx)
		}
		return tx.Rollback(ctx)
	}, err
}

func pgxOptions(options sql.TxOptions) (converted pgx.TxOptions) {
	if options.Isolation != sql.LevelDefault {
		converted.IsoLevel = pgx.TxIsoLevel(strings.ToLower(options.Isolation.String()))
	}
	if options.ReadOnly {
		converted.AccessMode = pgx.ReadOnly
	}
	return converted
}

// values also sends a COPY and a batch that are larger than the buffers of a connection.
func (s pgxSession) values(ctx context.Context, table string) (string, error) {
	batch := &pgx.Batch{}
	batch.Queue("DELETE FROM " + table)
	for range 3000 {
		batch.Queue("SELECT repeat('x', 500), $1::text", strings.Repeat("y", 500))
	}
	if err := s.db.SendBatch(ctx, batch).Close(); err != nil {
		return "", err
	}
	source := pgx.CopyFromSlice(50_000, func(int) ([]any, error) { return []any{float32(1.1), []byte{0, 255}}, nil })
	if _, err := s.db.CopyFrom(ctx, pgx.Identifier{table}, []string{"f", "b"}, source); err != nil {
		return "", err
	}
	rows, _ := s.db.Query(ctx, "SELECT *, count(*) OVER (), '{1,2}'::int[] FROM "+table+" LIMIT 1")
	values, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) ([]any, error) { return row.Values() })
	return fmt.Sprintf("%#v", values), err
}

package concordatpgx

// Outside a run, a statement goes straight to pgx, with two exceptions. A deciding read of an ordinary request first
// waits, and a statement that may take a session lock marks its connection.

import (
	"context"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// A pinnedQuerier is a connection or a transaction.
type pinnedQuerier interface{ Conn() *pgx.Conn }

// beforeOutside precedes a statement outside a run, and returns where to send it.
func (d *db) beforeOutside(ctx context.Context, sql string, args []any) querier {
	request.SurveyStatement(nil, d.pool, sql)
	if !d.isOutside {
		if read := request.OrdinaryWaits(ctx).Deciding(d.pool, sqltext.SQL{Text: sql, Args: args}); read != nil {
			_ = read.Await(ctx, ownSQL{d.outside}, d.ordinaryTx()) // only database/sql has such errors
		}
	}
	return d.outsideFor(sqltext.MayNameSessionLock(sql))
}

// ordinaryTx describes the transaction that is open outside a run, or returns nil.
func (d *db) ordinaryTx() *localtx.OrdinaryTx {
	if pinned, ok := d.outside.(pinnedQuerier); ok && pinned.Conn().PgConn().TxStatus() != 'I' {
		return &localtx.OrdinaryTx{IsUsed: !d.isFresh}
	}
	return nil
}

// sendBatchOutside sends a batch outside a run. Its reads do not wait.
func (d *db) sendBatchOutside(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	for _, q := range batch.QueuedQueries {
		request.SurveyStatement(nil, d.pool, q.SQL)
	}
	mayLock := slices.ContainsFunc(batch.QueuedQueries, func(q *pgx.QueuedQuery) bool { return sqltext.MayNameSessionLock(q.SQL) })
	return d.outsideFor(mayLock).SendBatch(ctx, batch)
}

// outsideFor returns d.outside for one statement, or a replacement that lets the library mark its connection.
func (d *db) outsideFor(mayLock bool) querier {
	if d.isFresh { // the goroutines that share a pool must not write to it
		d.isFresh = false
	}
	if !mayLock {
		return d.outside
	}
	if pinned, ok := d.outside.(pinnedQuerier); ok {
		branch.MarkSessionLock(pinned.Conn())
		return d.outside
	}
	return markingPool{d.outside.(*pgxpool.Pool)}
}

// markingPool marks each connection on which it sends a statement.
type markingPool struct{ *pgxpool.Pool }

func (p markingPool) acquire(ctx context.Context) (*pgxpool.Conn, error) {
	conn, err := p.Acquire(ctx)
	if err == nil {
		branch.MarkSessionLock(conn.Conn())
	}
	return conn, err
}

func (p markingPool) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	conn, err := p.acquire(ctx)
	if err != nil {
		return pgconn.CommandTag{}, err
	}
	defer conn.Release()
	return conn.Exec(ctx, sql, args...)
}

func (p markingPool) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	result, err := p.Pool.Query(ctx, sql, args...)
	if err == nil { // the rows still have their connection
		branch.MarkSessionLock(result.Conn())
	}
	return result, err
}

func (p markingPool) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	conn, err := p.acquire(ctx)
	if err != nil {
		return row{&rows{startErr: err, err: err}}
	}
	return releasingRow{conn.QueryRow(ctx, sql, args...), conn}
}

type releasingRow struct {
	row  pgx.Row
	conn *pgxpool.Conn
}

func (r releasingRow) Scan(into ...any) error {
	defer r.conn.Release()
	return r.row.Scan(into...)
}

// SendBatch leaves a batch that begins a transaction to the pool, which alone can hand the connection on.
// Its connection is not marked.
func (p markingPool) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	if sqltext.MayAffectTransaction(batch.QueuedQueries[0].SQL) {
		return p.Pool.SendBatch(ctx, batch)
	}
	conn, err := p.acquire(ctx)
	if err != nil {
		return failedBatch(batch, err)
	}
	return releasingBatch{conn.SendBatch(ctx, batch), conn}
}

type releasingBatch struct {
	pgx.BatchResults
	conn *pgxpool.Conn
}

func (b releasingBatch) Close() error {
	defer b.conn.Release()
	return b.BatchResults.Close()
}

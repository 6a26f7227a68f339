package postgres

import (
	"cmp"
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// branchTx is the pgx.Tx passed to a Work. It rejects Commit and Rollback.
type branchTx struct{ pgx.Tx }

var errTxControl = errors.New("only the coordinator ends a branch: do not call Commit or Rollback; return an error to abort")

func (branchTx) Commit(context.Context) error   { return errTxControl }
func (branchTx) Rollback(context.Context) error { return errTxControl }

// callWork calls the Work. It also returns failures that the Work has ignored or not yet seen.
func (x *execution) callWork(ctx context.Context, tx pgx.Tx) ([]byte, error) {
	failed := &tx.Conn().Config().Tracer.(*tracer).failures
	conn := tx.Conn().PgConn()
	*failed = failures{}
	result, err := x.s.options.Work(ctx, branchTx{tx}, x.w)
	_, refused := errors.AsType[*resource.Refusal](err)
	switch {
	case !refused && conn.TxStatus() == 'E' && failed.server != nil && classOf(failed.server).code == pb.Reason_CONFLICT:
		return nil, failed.server // so that the transaction restarts even if the Work did not wrap the error
	case err != nil:
		return nil, err
	case conn.IsBusy():
		return nil, abort.Errorf(pb.Reason_FAILED, "the Work function did not close its pgx.Rows or pgx.BatchResults")
	case failed.client != nil:
		return nil, abort.Errorf(pb.Reason_FAILED, "%v: %v", errIgnored, failed.client)
	}
	return result, x.check(result)
}

// failures is the part of a session's tracer that records why statements failed.
type failures struct {
	server *pgconn.PgError // the last one; it has failed the transaction, unless a savepoint has undone it
	client error           // the first one of which the server knows nothing, such as an argument that pgx cannot encode
}

func (f *failures) add(err error) {
	e, isPgError := errors.AsType[*pgconn.PgError](err)
	_, scanning := errors.AsType[pgx.ScanArgError](err)
	switch {
	case scanning, errors.Is(err, pgx.ErrNoRows): // the statement has succeeded
	case !isPgError:
		f.client = cmp.Or(f.client, err)
	case e.Code != inFailedTransaction:
		f.server = e
	}
}

func (f *failures) TraceQueryEnd(_ context.Context, _ *pgx.Conn, d pgx.TraceQueryEndData) {
	f.add(d.Err)
}
func (f *failures) TraceBatchEnd(_ context.Context, _ *pgx.Conn, d pgx.TraceBatchEndData) {
	f.add(d.Err)
}

func (f *failures) TraceBatchQuery(_ context.Context, _ *pgx.Conn, d pgx.TraceBatchQueryData) {
	f.add(d.Err)
}

func (f *failures) TraceCopyFromEnd(_ context.Context, _ *pgx.Conn, d pgx.TraceCopyFromEndData) {
	f.add(d.Err)
}

func (*failures) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	return ctx
}

func (*failures) TraceBatchStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceBatchStartData) context.Context {
	return ctx
}

func (*failures) TraceCopyFromStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceCopyFromStartData) context.Context {
	return ctx
}

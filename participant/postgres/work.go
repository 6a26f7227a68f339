package postgres

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"strconv"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/statements"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// branchTx is the pgx.Tx passed to a Work. It rejects Commit and Rollback.
type branchTx struct{ pgx.Tx }

var errTxControl = errors.New("only the coordinator ends a branch: do not call Commit or Rollback; return an error to abort")

func (branchTx) Commit(context.Context) error   { return errTxControl }
func (branchTx) Rollback(context.Context) error { return errTxControl }

// callWork calls the Work. It returns an error also for failures that the Work has ignored or not yet seen.
func (x *execution) callWork(ctx context.Context, tx pgx.Tx) ([]byte, error) {
	failed, conn := tx.Conn().Config().Tracer.(*failures), tx.Conn().PgConn()
	*failed = failures{}
	result, err := x.s.options.Work(ctx, branchTx{tx}, x.w)
	_, refused := errors.AsType[*resource.Refusal](err)
	switch {
	case !refused && conn.TxStatus() == 'E' && failed.server != nil && classOf(failed.server).code == pb.Reason_CONFLICT:
		return nil, failed.server // so that the transaction restarts, also if the Work did not wrap the error
	case err != nil:
		return nil, err
	case conn.IsBusy():
		return nil, resource.Abort(pb.Reason_FAILED, "the Work function did not close its pgx.Rows or pgx.BatchResults")
	case failed.client != nil:
		return nil, resource.Abort(pb.Reason_FAILED, "%v: %v", errIgnored, failed.client)
	}
	return result, x.check(result)
}

// failures is the pgx tracer of one session. It records why statements failed.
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

// Statements is a Work that executes the SQL statements in the payload, in order, and returns their rows. With it, every
// caller that may use the participant can do whatever the database role can.
func Statements(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
	return statements.Run(w.Payload, func(i int, st statements.Statement, results *statements.Results) error {
		// The extended protocol rejects multiple statements in one string.
		return readResult(tx.Conn().PgConn().ExecParams(ctx, st.SQL, arguments(st), nil, nil, nil), i, st, results)
	})
}

// arguments returns st.Args in text format.
func arguments(st statements.Statement) [][]byte {
	args := make([][]byte, len(st.Args))
	for j, arg := range st.Args {
		switch arg := arg.Value.(type) {
		case string:
			args[j] = []byte(arg)
		case int64, uint64, bool:
			args[j] = fmt.Append(nil, arg)
		case []byte:
			args[j] = hexBytes(arg)
		}
	}
	return args
}

// readResult adds the rows of statement i to results and checks its row count.
func readResult(reader *pgconn.ResultReader, i int, st statements.Statement, results *statements.Results) error {
	err := read(reader, i, results)
	tag, end := reader.Close()
	// The database's error takes precedence.
	return cmp.Or(end, err, st.CheckRows(i, tag.RowsAffected()))
}

func read(reader *pgconn.ResultReader, i int, results *statements.Results) (err error) {
	fields := reader.FieldDescriptions()
	if len(fields) == 0 {
		return nil
	}
	columns := make([]string, len(fields))
	for j, f := range fields {
		columns[j] = f.Name
	}
	results.Open(i, columns)
	row := make([]statements.Value, len(fields))
	for reader.NextRow() {
		for j, text := range reader.Values() {
			if row[j], err = value(fields[j].DataTypeOID, text); err != nil {
				return err
			}
		}
		if err := results.Row(row); err != nil {
			return err
		}
	}
	return nil
}

// value converts a column value from PostgreSQL's text format.
func value(oid uint32, text []byte) (statements.Value, error) {
	if text == nil {
		return nil, nil
	}
	switch oid {
	case pgtype.Int2OID, pgtype.Int4OID, pgtype.Int8OID, pgtype.OIDOID, pgtype.XIDOID:
		return bytes.Clone(text), nil
	case pgtype.BoolOID:
		return strconv.AppendBool(nil, string(text) == "t"), nil
	case pgtype.ByteaOID:
		if len(text) < 2 || string(text[:2]) != `\x` {
			return nil, resource.Abort(pb.Reason_FAILED, "bytea_output must be hex")
		}
		b, err := hex.DecodeString(string(text[2:]))
		return statements.Bytes(b), err
	}
	return statements.Text(string(text)), nil
}

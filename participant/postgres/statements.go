package postgres

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"strconv"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/internal/statements"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Statements is a Work that executes the SQL statements in the payload, in order, and returns their rows. With it, every
// caller that may use the participant can do whatever the database role can. The agent's --allow-sql selects it.
//
// If Options.Work is Statements itself, sessions use UTF8 and hex for bytea, and 'concordat doctor' reports the roles
// that callers could act as. Neither holds for a function that calls Statements.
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
			return nil, abort.Errorf(pb.Reason_FAILED, "bytea_output must be hex")
		}
		b, err := hex.DecodeString(string(text[2:]))
		return statements.Bytes(b), err
	}
	return statements.Text(string(text)), nil
}

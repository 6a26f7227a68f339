package mysql

import (
	"bytes"
	"cmp"
	"context"
	"database/sql"
	"errors"
	"math/big"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/internal/statements"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Statements is a Work that executes the SQL statements in the payload, in order, and returns their rows. With it, every
// caller that may use the participant can do whatever the database user can.
//
// If Options.Work is Statements itself, Open rejects a user who could reach the journal or see other users' sessions,
// sets the driver's clientFoundRows and clears parseTime. It does none of this for a function that calls Statements.
func Statements(ctx context.Context, conn *sql.Conn, w participant.Work) ([]byte, error) {
	return statements.Run(w.Payload, func(i int, s statements.Statement, results *statements.Results) error {
		n, err := execute(ctx, conn, i, s, results)
		if errors.Is(err, errArguments) {
			return abort.Errorf(pb.Reason_INVALID, "statements[%d]: %v", i, err)
		}
		return cmp.Or(err, s.CheckRows(i, n))
	})
}

// execute runs one statement and returns the number of rows affected or returned.
func execute(ctx context.Context, conn *sql.Conn, i int, s statements.Statement, results *statements.Results) (n int64, err error) {
	args := make([]any, len(s.Args))
	for j, arg := range s.Args {
		args[j] = arg.Value
	}
	word, _ := statements.FirstWord(s.SQL)
	returnsRows := slices.Contains([]string{"SELECT", "VALUES", "TABLE", "WITH", "CALL"}, word) ||
		strings.Contains(strings.ToUpper(s.SQL), "RETURNING")
	if !returnsRows {
		r, err := conn.ExecContext(ctx, s.SQL, args...)
		if err != nil {
			return 0, err
		}
		return r.RowsAffected()
	}
	rows, err := conn.QueryContext(ctx, s.SQL, args...)
	if err != nil {
		return 0, err
	}
	defer rows.Close()
	tabular := false
	for more := true; more; more = rows.NextResultSet() { // a CALL may return several
		columns, err := rows.ColumnTypes()
		if err != nil {
			return 0, err
		}
		if len(columns) == 0 {
			continue
		}
		tabular = true
		if err := read(i, rows, columns, results, &n); err != nil {
			return 0, err
		}
	}
	if err := errors.Join(rows.Err(), rows.Close()); err != nil || tabular {
		return n, err
	}
	return n, conn.QueryRowContext(ctx, "SELECT ROW_COUNT()").Scan(&n)
}

// read adds rows to the results, and their number to n.
func read(i int, rows *sql.Rows, columns []*sql.ColumnType, results *statements.Results, n *int64) error {
	names := make([]string, len(columns))
	raw := make([]sql.RawBytes, len(columns))
	dest := make([]any, len(columns))
	for j, c := range columns {
		names[j] = c.Name()
		dest[j] = &raw[j]
	}
	results.Open(i, names)
	values := make([]statements.Value, len(columns))
	for ; rows.Next(); *n++ {
		if err := rows.Scan(dest...); err != nil {
			return err
		}
		for j, c := range columns {
			values[j] = valueOf(c.DatabaseTypeName(), raw[j])
		}
		if err := results.Row(values); err != nil {
			return err
		}
	}
	return rows.Err()
}

// valueOf encodes integer and BIT columns as numbers, binary columns as bytes, and all others as text.
func valueOf(kind string, raw sql.RawBytes) statements.Value {
	if raw == nil {
		return nil
	}
	switch strings.TrimPrefix(kind, "UNSIGNED ") {
	case "TINYINT", "SMALLINT", "MEDIUMINT", "INT", "BIGINT", "YEAR":
		return bytes.Clone(raw)
	case "BIT":
		return new(big.Int).SetBytes(raw).Append(nil, 10)
	case "BINARY", "VARBINARY", "TINYBLOB", "BLOB", "MEDIUMBLOB", "LONGBLOB", "GEOMETRY":
		return statements.Bytes(raw)
	}
	return statements.Text(string(raw))
}

package sqldb

import (
	"context"
	"database/sql"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
)

// querier implements branch.Querier.
type querier struct{ target }

func (q querier) Exec(ctx context.Context, text string, args ...any) error {
	_, err := q.ExecContext(ctx, text, args...)
	return err
}

func (q querier) Query(ctx context.Context, text string, args ...any) (result []branch.Row, err error) {
	rows, err := q.QueryContext(ctx, text, args...)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	columns, err := rows.Columns()
	if err != nil {
		return nil, err
	}

	values := make([]sql.NullString, len(columns))
	into := make([]any, len(columns))
	for i := range into {
		into[i] = &values[i]
	}

	for rows.Next() {
		if err := rows.Scan(into...); err != nil {
			return nil, err
		}
		row := make(branch.Row, len(values))
		for i, value := range values {
			row[i] = value.String
		}
		result = append(result, row)
	}
	if err := rows.Err(); err != nil {
		return nil, err
	}
	return result, rows.Close()
}

package postgres

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

// WriteStamp implements sqldb.FailoverDatabase.
func (s *store) WriteStamp(ctx context.Context, stamp string) error {
	return s.updateStamp(ctx, `UPDATE concordat.participant SET stamp = $2 WHERE name = $1 AND `+sqlAdmitted, stamp)
}

// ClearStamp implements sqldb.FailoverDatabase.
func (s *store) ClearStamp(ctx context.Context, stamp string) error {
	return s.updateStamp(ctx, `UPDATE concordat.participant SET stamp = '' WHERE name = $1 AND stamp = $2 AND `+sqlAdmitted, stamp)
}

func (s *store) updateStamp(ctx context.Context, statement, stamp string) error {
	return s.withControl(ctx, func(conn *pgx.Conn) error {
		tag, err := conn.Exec(ctx, statement, s.options.Name, stamp)
		if err == nil && tag.RowsAffected() == 0 {
			return sqldb.ErrStamp
		}
		return wrap("update the stamp", err)
	})
}

// LogPosition implements sqldb.FailoverDatabase.
func (s *store) LogPosition(ctx context.Context) (lsn string, err error) {
	err = s.withControl(ctx, func(conn *pgx.Conn) error {
		return wrap("read the position of the WAL", conn.QueryRow(ctx, `SELECT pg_current_wal_insert_lsn()::text`).Scan(&lsn))
	})
	return lsn, err
}

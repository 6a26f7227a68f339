package myschema

import (
	"context"
	"errors"

	"github.com/concordat-tx/concordat/participant/schema"
)

func (a *admin) ReadRow(ctx context.Context, participant string) (row schema.Row, err error) {
	err = a.conn.QueryRowContext(ctx, "SELECT incarnation, instance, stamp, "+ReadOnly+" FROM "+a.server.Table("concordat_participant")+" WHERE name = ?", participant).
		Scan(&row.Incarnation, &row.Instance, &row.Stamp, &row.ReadOnly)
	return row, err
}

func (a *admin) Renew(ctx context.Context, participant, incarnation string) error {
	tx, err := a.conn.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	exec := func(statement string, args ...any) {
		if err == nil {
			_, err = tx.ExecContext(ctx, statement, args...)
		}
	}

	s := a.server
	exec("DELETE FROM "+s.Table("concordat_entry")+" WHERE participant = ?", participant)
	exec("DELETE FROM "+s.Table("concordat_overlay")+" WHERE participant = ?", participant)
	exec("UPDATE "+s.Table("concordat_owner")+" SET owner = '', instance = '' WHERE participant = ?", participant)
	exec("UPDATE "+s.Table("concordat_participant")+
		" SET incarnation = ?, stamp = '', instance = '', epoch = 0, watermark = 0, watermark_ms = 0, unchecked_below = 0 WHERE name = ?", incarnation, participant)
	if err != nil {
		return errors.Join(err, tx.Rollback())
	}
	return tx.Commit()
}

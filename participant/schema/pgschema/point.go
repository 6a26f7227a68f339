package pgschema

import (
	"context"

	"github.com/concordat-tx/concordat/participant/schema"
)

func (a *admin) ReadRow(ctx context.Context, participant string) (row schema.Row, err error) {
	err = read(ctx, a.conn, func() error {
		return a.conn.QueryRow(ctx, `SELECT incarnation, instance, stamp, pg_is_in_recovery() FROM concordat.participant WHERE name = $1`, participant).
			Scan(&row.Incarnation, &row.Instance, &row.Stamp, &row.ReadOnly)
	})
	return row, err
}

func (a *admin) Renew(ctx context.Context, participant, incarnation string) error {
	// Flush the commit locally, which also makes the earlier rollbacks durable. Do not wait for a standby, which may
	// not exist yet.
	return write(ctx, a.conn, func() error {
		if _, err := a.conn.Exec(ctx, "SET LOCAL synchronous_commit = local"); err != nil {
			return err
		}
		_, err := a.conn.Exec(ctx, `WITH e AS (DELETE FROM concordat.entry WHERE participant = $1), o AS (DELETE FROM concordat.overlay WHERE participant = $1),
	w AS (UPDATE concordat.owner SET owner = NULL, instance = '' WHERE participant = $1)
UPDATE concordat.participant SET incarnation = $2, stamp = '', instance = '', epoch = 0, watermark = 0, watermark_ms = 0, unchecked_below = 0
WHERE name = $1`, participant, incarnation)
		return err
	})
}

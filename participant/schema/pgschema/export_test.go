package pgschema

import (
	"context"

	"github.com/jackc/pgx/v5"
)

// RollBackPrepared lets a test use a real server, whose support package imports this one.
func RollBackPrepared(ctx context.Context, conn *pgx.Conn, gid string, role uint32) error {
	return (&admin{conn: conn}).rollBackPrepared(ctx, gid, role)
}

package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

var _ sqldb.BlockerFinder = (*store)(nil)

// sqlBlocker finds a session that waits for a prepared transaction, whose pid is 0, while it holds or requests a lock that
// keeps the agent out of one of Concordat's tables or a catalog. A shared catalog belongs to database 0.
var sqlBlocker = `SELECT l.pid, ` + pgschema.SQLBytes("pg_get_userbyid(a.usesysid)") + `, a.application_name, r.identity
FROM pg_catalog.pg_locks l, pg_catalog.pg_stat_get_activity(l.pid) a, pg_identify_object('pg_class'::regclass, l.relation, 0) r
WHERE l.locktype = 'relation' AND l.mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
	AND l.database IN (0, (SELECT datid FROM pg_catalog.pg_stat_get_activity(pg_backend_pid())))
	AND r.schema IN ('concordat', 'pg_catalog') AND 0 = ANY (pg_blocking_pids(l.pid))
ORDER BY l.pid LIMIT 1`

// FindBlocker implements sqldb.BlockerFinder.
func (s *store) FindBlocker(ctx context.Context) (*sqldb.Blocker, error) {
	var b sqldb.Blocker
	var user []byte
	err := s.withControl(ctx, func(conn *pgx.Conn) error {
		return conn.QueryRow(ctx, sqlBlocker).Scan(&b.Session, &user, &b.Client, &b.Table)
	})
	switch {
	case errors.Is(err, pgx.ErrNoRows):
		return nil, nil
	case err != nil:
		return nil, wrap("look for a blocking session", err)
	}

	b.User = string(user)
	b.Cancel = fmt.Sprintf("SELECT pg_catalog.pg_cancel_backend(%d);", b.Session)
	return &b, nil
}

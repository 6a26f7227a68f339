package mysql

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

var _ sqldb.BlockerFinder = (*manager)(nil)

// selectBlocker finds the oldest maintenance statement that names a table and its database.
// The holders of metadata locks cannot be listed without the performance schema, which is off by default in MariaDB.
const selectBlocker = `SELECT id, user, host FROM %s
	WHERE info REGEXP '^[[:space:]]*(ALTER|OPTIMIZE|LOCK|CREATE|DROP|RENAME|TRUNCATE|FLUSH|ANALYZE|CHECK|REPAIR)[[:space:]]'
		AND LOCATE(?, info) AND (db = ? OR LOCATE(CONCAT(?, '.'), REPLACE(info, ?, ''))) ORDER BY time DESC LIMIT 1`

// FindBlocker implements sqldb.BlockerFinder. It tries the two tables that prepared branches have locked.
func (m *manager) FindBlocker(ctx context.Context) (*sqldb.Blocker, error) {
	for _, table := range []string{"concordat_entry", "concordat_marker"} {
		b := sqldb.Blocker{Table: table}
		err := execOn(ctx, m.control, "SELECT 1 FROM "+table+" LIMIT 0")
		if errorNumber(err) == errLockTimeout {
			query := fmt.Sprintf(selectBlocker, m.server.SQLProcesslist())
			err = m.control.QueryRowContext(ctx, query, table, m.server.Journal(), m.server.Journal(), "`").Scan(&b.Session, &b.User, &b.Client)
			if err == nil {
				b.Cancel = fmt.Sprintf("KILL QUERY %d;", b.Session)
				return &b, nil
			}
		}
		if err != nil && !errors.Is(err, sql.ErrNoRows) {
			return nil, wrap("look for a blocking session", err)
		}
	}
	return nil, nil
}

package mysql

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
)

// WriteStamp implements sqldb.FailoverDatabase.
func (m *manager) WriteStamp(ctx context.Context, stamp string) error {
	return m.updateStamp(ctx, stamp, func(string) bool { return true })
}

// ClearStamp implements sqldb.FailoverDatabase.
func (m *manager) ClearStamp(ctx context.Context, stamp string) error {
	return m.updateStamp(ctx, "", func(old string) bool { return old == stamp })
}

// updateStamp stores stamp on the admitted instance, if it may replace the old one.
func (m *manager) updateStamp(ctx context.Context, stamp string, replaces func(old string) bool) error {
	c, err := m.control.Conn(ctx)
	if err != nil {
		return wrap("update the stamp", err)
	}
	defer c.Close()

	instance := rawConn(c).instance
	return wrap("update the stamp", transact(ctx, c, sql.LevelDefault, func(tx *sql.Tx) error {
		var old string
		var admitted, readOnly bool
		err := tx.QueryRowContext(ctx, "SELECT stamp, instance = ?, "+myschema.ReadOnly+" FROM concordat_participant WHERE name = ? FOR UPDATE", instance, m.options.Name).
			Scan(&old, &admitted, &readOnly)
		switch {
		case err != nil:
			return err
		case !admitted || readOnly || !replaces(old):
			return sqldb.ErrStamp
		}
		return execOn(ctx, tx, "UPDATE concordat_participant SET stamp = ? WHERE name = ?", stamp, m.options.Name)
	}))
}

var errNoBinaryLog = errors.New("the server has no binary log, so it cannot be recovered to a point: start it with log_bin")

// LogPosition implements sqldb.FailoverDatabase.
func (m *manager) LogPosition(ctx context.Context) (string, error) {
	// Unlike SHOW MASTER STATUS, this needs no privilege.
	query := `SELECT f.variable_value, p.variable_value FROM information_schema.session_status f, information_schema.session_status p
		WHERE f.variable_name = 'binlog_snapshot_file' AND p.variable_name = 'binlog_snapshot_position' AND @@log_bin`
	var file string
	var position uint64
	columns := []any{&file, &position}
	if !m.server.MariaDB {
		query = m.server.SQLBinaryLogStatus()
		columns = append(columns, new(any), new(any), new(any))
	}

	err := m.control.QueryRowContext(ctx, query).Scan(columns...)
	if errors.Is(err, sql.ErrNoRows) {
		return "", errNoBinaryLog
	}
	return fmt.Sprint(file, ":", position), wrap("read the position of the binary log", err)
}

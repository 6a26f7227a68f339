package mysql

import (
	"context"
	"fmt"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

// Poll reports whether a branch is running, or an application branch has written its marker since the last call.
//
// XA RECOVER cannot be part of a query, and it can crash MySQL. But a prepared branch has written its marker, which
// READ UNCOMMITTED shows. Poll has a connection of its own at that isolation level, because changing the level would
// take an extra statement.
func (m *manager) Poll(ctx context.Context) (result sqldb.PollResult, _ error) {
	var running bool
	var markers uint64
	query := m.server.selectWithin(ctx, "incarnation, EXISTS (SELECT 1 FROM "+m.server.SQLRunningSessions()+"),"+
		" (SELECT COALESCE(SUM(CRC32(branch) + 1), 0) FROM concordat_marker WHERE participant = ?) FROM concordat_participant WHERE name = ?")
	err := m.poller.QueryRowContext(ctx, query, m.options.Name, m.options.Name).Scan(&result.Incarnation, &running, &markers)
	if isAtConnectionLimit(err) || errorNumber(err) == errAccessDenied {
		// The control connections may still work. The Server's other loops then find the branches, only later.
		id, err := m.Identity(ctx)
		return sqldb.PollResult{Incarnation: id.Incarnation}, err
	}
	if err != nil {
		result.Branches = errorNumber(err) == errLockTimeout // the holder of the lock may be waiting for one
		return result, wrap("look for branches", explainMissingRow(err))
	}

	// Some markers stay for days, so only a change counts.
	result.Branches = running || markers != 0 && markers != m.polledMarkers
	m.polledMarkers = markers
	return result, nil
}

// selectWithin returns SELECT followed by rest, as a statement that the server itself ends at the deadline of ctx. The
// driver only closes the connection, which a running statement does not notice. It is for the periodic queries whose
// cost grows with the server's sessions.
func (s server) selectWithin(ctx context.Context, rest string) string {
	limit := sqlbranch.Budget(ctx)
	if s.MariaDB {
		return fmt.Sprintf("SET STATEMENT max_statement_time = %.3f FOR SELECT %s", limit.Seconds(), rest)
	}
	return fmt.Sprintf("SELECT /*+ MAX_EXECUTION_TIME(%d) */ %s", limit.Milliseconds(), rest)
}

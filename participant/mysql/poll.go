package mysql

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

// tick is the unit of sqlTick.
const tick = 200 * time.Millisecond

// polled is what Poll remembers.
type polled struct {
	noneRunningAt time.Time // the start of the last poll that found no running branch
	markers       uint64    // a checksum of the markers; 0 if there were none
}

// Poll reports whether an application branch is running, or has written its marker since the last call.
//
// XA RECOVER cannot be part of a query, and it can crash MySQL. But a prepared branch has written its marker, which
// READ UNCOMMITTED shows. Poll has a connection of its own in that level, because changing the level is a statement too.
func (m *manager) Poll(ctx context.Context) (result sqldb.PollResult, _ error) {
	// A branch that is running has begun since the last poll that found none, so only those start locks are tried. The
	// margin is for the time between a branch's reading of the clock and its GET_LOCK.
	const margin = 3
	start := time.Now()
	ages := make([]string, margin+min(start.Sub(m.polled.noneRunningAt)/tick, maxTicks))
	for age := range ages {
		ages[age] = strconv.Itoa(age)
	}
	startTick := "CONCAT('s', " + fmt.Sprintf(sqlTick, "UTC_TIMESTAMP(3)") + " - CAST(age AS SIGNED))"
	startLock := fmt.Sprintf(sqlDeadlineLock, fmt.Sprintf("X'%x'", m.server.Database), "id", startTick)

	var running bool
	var markers uint64
	err := m.poller.QueryRowContext(ctx, "SELECT incarnation,"+
		" EXISTS (SELECT 1 FROM information_schema.processlist, "+sqlTable("age", ages)+" AS ages WHERE IS_USED_LOCK("+startLock+") = id),"+
		" (SELECT COALESCE(SUM(CRC32(branch) + 1), 0) FROM concordat_marker WHERE participant = ?)"+
		" FROM concordat_participant WHERE name = ?", m.options.Name, m.options.Name).Scan(&result.Incarnation, &running, &markers)
	if err != nil {
		return result, wrap("look for branches", err)
	}

	// Some markers stay for days, so only a change counts.
	result.Branches = running || markers != 0 && markers != m.polled.markers
	m.polled.markers = markers
	if !running {
		m.polled.noneRunningAt = start
	}
	return result, nil
}

package postgres

// An error handler in stored code can catch a lock timeout or a cancellation, and so skip a write without an error. The
// work of a submitted branch therefore has only the lock timeout that the session would have without Concordat. The agent
// ends a long wait by terminating the session.

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
)

// sqlSetLockTimeout returns an expression that sets the lock timeout of a branch's work to a parameter.
func sqlSetLockTimeout(parameter string) string {
	return `pg_catalog.set_config('lock_timeout', ` + parameter + `, true)`
}

// sqlEndLockWait takes the name of a branch's session, and the longest wait. It returns whether it has ended one.
const sqlEndLockWait = `SELECT EXISTS (
	SELECT FROM (SELECT pid FROM pg_stat_activity JOIN pg_locks USING (pid)
		WHERE application_name = $1 AND usename = session_user AND datname = current_database()
			AND NOT granted AND waitstart <= clock_timestamp() - $2::interval OFFSET 0) AS waiting
	WHERE pg_terminate_backend(pid))`

// limitLockWaits terminates the session of the branch if it waits too long for a lock (P12). It does nothing until the
// branch is as old as that limit. stop ends the monitoring, and reports whether it has terminated the session.
func (s *store) limitLockWaits(ctx context.Context, ref resource.Ref) (stop func() (hasEnded bool)) {
	limit := sqlbranch.LockWait(sqlbranch.Budget(ctx))
	ctx, cancel := context.WithCancel(ctx)
	result := make(chan bool, 1)
	timer := time.AfterFunc(limit, func() { result <- s.endLockWait(ctx, ref, limit) })
	return func() bool {
		cancel()
		return !timer.Stop() && <-result
	}
}

func (s *store) endLockWait(ctx context.Context, ref resource.Ref, limit time.Duration) (hasEnded bool) {
	for {
		// The query outlives ctx, because its answer explains the branch's error. After an error, the next round asks again.
		within, cancel := context.WithTimeout(context.WithoutCancel(ctx), sqlbranch.MaxLockWait)
		_ = s.withControl(within, func(conn *pgx.Conn) error {
			return conn.QueryRow(within, sqlEndLockWait, s.owner().SessionName(ref), limit).Scan(&hasEnded)
		})
		cancel()

		if hasEnded || retry.Sleep(ctx, max(limit/8, 10*time.Millisecond)) != nil {
			return hasEnded
		}
	}
}

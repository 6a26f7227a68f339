package postgres

// An error handler in stored code can catch a lock timeout, and so skip a write without an error. In a database with such
// code, a branch therefore has no lock timeout: see sqlSetLockTimeout. The agent cancels a long wait instead, and
// EXCEPTION WHEN OTHERS does not catch that.

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
)

var _ sqldb.HazardFinder = (*store)(nil)

// FindHazards implements sqldb.HazardFinder. It also keeps the database's record of settings and handlers up to date.
func (s *store) FindHazards(ctx context.Context) (string, error) {
	found, err := s.watch.Look(ctx, s.withControl)
	return found.Summarize(), err
}

// sqlSetLockTimeout returns an expression that sets the lock timeout of a branch's work to a parameter.
func sqlSetLockTimeout(parameter string) string {
	return `pg_catalog.set_config('lock_timeout', CASE WHEN concordat.has_handlers() THEN '0' ELSE ` + parameter + ` END, true)`
}

// sqlCancelLockWait takes the name of a branch's session, and the longest wait. Its last column says whether it has canceled one.
const sqlCancelLockWait = `SELECT concordat.has_handlers(), CASE WHEN concordat.has_handlers() THEN EXISTS (
	SELECT FROM (SELECT pid FROM pg_stat_activity JOIN pg_locks USING (pid)
		WHERE application_name = $1 AND usename = session_user AND datname = current_database()
			AND NOT granted AND waitstart <= clock_timestamp() - $2::interval OFFSET 0) AS waiting
	WHERE pg_cancel_backend(pid)) ELSE false END`

// limitLockWaits cancels a statement of the branch that waits too long for a lock, if the database has handlers. It does
// nothing until the branch is as old as that limit. stop ends the monitoring, and reports whether it has canceled a statement.
func (s *store) limitLockWaits(ctx context.Context, ref resource.Ref) (stop func() (hasCanceled bool)) {
	limit := s.lockWait(sqlbranch.Budget(ctx))
	ctx, cancel := context.WithCancel(ctx)
	result := make(chan bool, 1)
	timer := time.AfterFunc(limit, func() { result <- s.cancelLockWait(ctx, ref, limit) })
	return func() bool {
		cancel()
		return !timer.Stop() && <-result
	}
}

func (s *store) cancelLockWait(ctx context.Context, ref resource.Ref, limit time.Duration) (hasCanceled bool) {
	for hasHandlers := true; ; {
		// The query outlives ctx, because its answer explains the branch's error. After an error, the next round asks again.
		within, cancel := context.WithTimeout(context.WithoutCancel(ctx), sqlbranch.MaxLockWait)
		_ = s.withControl(within, func(conn *pgx.Conn) error {
			return conn.QueryRow(within, sqlCancelLockWait, s.owner().SessionName(ref), limit).Scan(&hasHandlers, &hasCanceled)
		})
		cancel()

		if hasCanceled || !hasHandlers || retry.Sleep(ctx, max(limit/4, 10*time.Millisecond)) != nil {
			return hasCanceled
		}
	}
}

package postgres

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

var _ sqldb.HoldEnder = (*store)(nil)

// sqlRunLocks selects each runLock. A session runs a branch if it has the lock of a timeout. A prepared branch has no pid.
const sqlRunLocks = `WITH held AS (
	SELECT * FROM pg_catalog.pg_locks WHERE locktype = 'advisory' AND granted AND pid IS NOT NULL AND database = ` + sqlThisDatabase + `
)
SELECT DISTINCT pid, virtualtransaction, classid::bigint << 32 | objid::bigint FROM held
WHERE objsubid = 1 AND pid IN (SELECT pid FROM held WHERE objsubid = 2 AND classid = ` + timeoutLock + `)`

// runLock is an advisory lock of a running branch. begin_branch takes one whose key is the receipt.RunHash. The
// application's own locks look the same, but match no run.
type runLock struct {
	PID         int32
	Transaction string // its virtual transaction id
	Key         int64
}

func queryRunLocks(ctx context.Context, conn *pgx.Conn) ([]runLock, error) {
	rows, _ := conn.Query(ctx, sqlRunLocks) // CollectRows returns the error
	return pgx.CollectRows(rows, pgx.RowToStructByPos[runLock])
}

// LongRunning returns the tags of the branches that the previous call has seen too.
func (s *store) LongRunning(ctx context.Context) (tags []uint32, err error) {
	var locks []runLock
	err = s.withControl(ctx, func(conn *pgx.Conn) (err error) {
		locks, err = queryRunLocks(ctx, conn)
		return err
	})
	if err != nil {
		return nil, err
	}

	previous := s.runLocks
	s.runLocks = make(map[runLock]bool, len(locks))
	for _, lock := range locks {
		s.runLocks[lock] = true
		if previous[lock] {
			tags = append(tags, receipt.TagOf(uint64(lock.Key)))
		}
	}
	return tags, nil
}

// EndRuns ends the sessions that hold the lock of one of the runs. Independent branches share that lock.
func (s *store) EndRuns(ctx context.Context, runs []string) (ended []uint64, err error) {
	keys := map[int64]bool{}
	for _, run := range runs {
		keys[int64(receipt.RunHash(run))] = true
	}

	err = s.withControl(ctx, func(conn *pgx.Conn) error {
		locks, failed := queryRunLocks(ctx, conn)
		for _, lock := range locks {
			if !keys[lock.Key] {
				continue
			}
			found, err := runningBranch{PID: lock.PID, Transaction: lock.Transaction}.terminate(ctx, conn)
			failed = errors.Join(failed, err)
			if found {
				ended = append(ended, uint64(lock.PID))
			}
		}
		return failed
	})
	return ended, err
}

package postgres

// The agent reads who waits for whom from one copy of pg_locks. pg_blocking_pids would take another for each waiter, and
// does not tell prepared transactions apart.

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var (
	_ sqldb.WaitEnder     = (*store)(nil)
	_ sqldb.SessionLister = (*store)(nil)
)

// The first keys of the advisory locks that routines/02_waits.sql of package pgschema describes.
const (
	runKeyLock      = "1668247154" // "conr"
	waitTagLock     = "1668247159" // "conw"
	participantLock = "1668247152" // "conp"
)

const (
	sqlIsHere = `(SELECT datid FROM pg_catalog.pg_stat_get_activity(l.pid)) = ` + sqlThisDatabase
	// sqlAnyWait asks whether a session of this database has waited for 30 ms. Only then does the agent run sqlLocks.
	sqlAnyWait = `SELECT EXISTS (SELECT FROM pg_catalog.pg_locks l WHERE NOT granted AND waitstart < now() - interval '30 ms' AND ` + sqlIsHere + `)`

	// sqlLocks selects each lockRow: the locks for which a session of this database waits, and those that describe branches.
	// A lock that is taken by the fast path conflicts with no request.
	sqlLocks = `WITH l AS MATERIALIZED (
	SELECT *, concat_ws(' ', locktype, database, relation, page, tuple, virtualxid, transactionid, classid, objid, objsubid) AS target,
		locktype = 'advisory' AND granted AND database = ` + sqlThisDatabase + ` AS may_describe
	FROM pg_catalog.pg_locks WHERE NOT fastpath
), branch AS (
	SELECT pid, virtualtransaction,
		min(objid::bigint) FILTER (WHERE classid = ` + runKeyLock + `) AS run,
		min(objid::bigint) FILTER (WHERE classid = ` + waitTagLock + `) AS tag,
		min(objid::bigint) FILTER (WHERE classid = ` + participantLock + `) AS participant,
		array_agg(classid::bigint << 32 | objid::bigint) FILTER (WHERE objsubid = 1) AS keys
	FROM l WHERE may_describe GROUP BY 1, 2 HAVING bool_or(classid = ` + timeoutLock + ` AND objsubid = 2)
)
SELECT coalesce(pid, 0), virtualtransaction, target, locktype = 'tuple', mode, granted, coalesce(greatest(now() - waitstart, '0'), '0'), 0::bigint, 0::bigint, NULL::bigint
FROM l WHERE target IN (SELECT target FROM l WHERE NOT granted AND ` + sqlIsHere + `)
UNION ALL
SELECT coalesce(pid, 0), virtualtransaction, '', false, '', true, '0',
	coalesce((SELECT min(key) FROM unnest(keys) AS key WHERE key >> 32 & 4294967295 = run), 0), coalesce(tag, 0), participant
FROM branch`

	// sqlStillWaits is the condition of EndWaits. A branch that has begun its one-phase commit has the tag 0.
	sqlStillWaits = `(SELECT bool_or(NOT granted) AND bool_or(classid = ` + waitTagLock + ` AND objid = 0) IS NOT TRUE FROM pg_catalog.pg_locks WHERE pid = $1)`
)

// lockRow is a lock that is held or requested. A row without a target describes a branch instead.
type lockRow struct {
	PID         int32 // 0 for a prepared transaction
	Transaction string
	Target      string
	IsTuple     bool
	Mode        string
	IsGranted   bool
	Waited      time.Duration

	RunHash     int64
	Tag         int64
	Participant *int64 // nil if the application has named none, because the database has only one
}

func (r lockRow) session() string {
	if r.PID == 0 {
		return "prepared " + r.Transaction
	}
	return strconv.Itoa(int(r.PID))
}

// lockModes are those of PostgreSQL. In conflicts, a # stands where the modes of that row and that column conflict.
var (
	lockModes = []string{"AccessShareLock", "RowShareLock", "RowExclusiveLock", "ShareUpdateExclusiveLock", "ShareLock", "ShareRowExclusiveLock", "ExclusiveLock", "AccessExclusiveLock"}
	conflicts = []string{".......#", "......##", "....####", "...#####", "..##.###", "..######", ".#######", "########"}
)

func (r lockRow) conflictsWith(other lockRow) bool {
	i, j := slices.Index(lockModes, r.Mode), slices.Index(lockModes, other.Mode)
	return i >= 0 && j >= 0 && conflicts[i][j] == '#' && r.session() != other.session()
}

// waitOf returns the wait of a request, given the granted locks and the requests of its target, longest wait first.
func waitOf(request lockRow, granted, queue []lockRow) *sqldb.Wait {
	wait := &sqldb.Wait{Duration: request.Waited}
	for _, holder := range granted {
		if request.conflictsWith(holder) {
			wait.Holders = append(wait.Holders, holder.session())
		}
	}

	// The lock of a tuple only orders the sessions that want the row. Its holder waits for the transaction that has locked it.
	if request.IsTuple {
		wait.Holders, wait.Ahead = nil, wait.Holders
	}
	if len(wait.Holders)+len(wait.Ahead) == 0 {
		if i := slices.IndexFunc(queue, request.conflictsWith); i >= 0 && queue[i].Waited >= request.Waited {
			wait.Ahead = []string{queue[i].session()}
		}
	}
	return wait
}

// readSessions returns the branches, the sessions that wait, and their blockers.
func (s *store) readSessions(ctx context.Context, conn *pgx.Conn) ([]sqldb.Session, error) {
	result, _ := conn.Query(ctx, sqlLocks) // CollectRows returns the error
	rows, err := pgx.CollectRows(result, pgx.RowToStructByPos[lockRow])
	if err != nil {
		return nil, err
	}
	slices.SortStableFunc(rows, func(a, b lockRow) int { return cmp.Compare(b.Waited, a.Waited) })

	granted, queues := map[string][]lockRow{}, map[string][]lockRow{}
	for _, r := range rows {
		if r.IsGranted {
			granted[r.Target] = append(granted[r.Target], r)
		} else {
			queues[r.Target] = append(queues[r.Target], r)
		}
	}

	byID := map[string]*sqldb.Session{}
	blocks := map[string]bool{}
	own := int64(receipt.RunHash(s.options.Name) >> 32)
	for _, r := range rows {
		session := byID[r.session()]
		if session == nil {
			session = &sqldb.Session{ID: r.session(), Kind: pb.Session_ORDINARY, Handle: r.Transaction}
			byID[session.ID] = session
		}

		switch {
		case r.PID == 0:
			session.Kind = pb.Session_PREPARED
			session.RunKey = cmp.Or(session.RunKey, uint64(r.RunHash)>>16)
		case r.Target == "":
			session.Kind = pb.Session_OPEN
			session.RunKey = uint64(r.RunHash) >> 16
			session.Tag = sqldb.ParseWaitTag(uint32(r.Tag))
			session.IsOwn = session.RunKey != 0 && (r.Participant == nil || *r.Participant == own)
		case !r.IsGranted:
			session.Wait = waitOf(r, granted[r.Target], queues[r.Target])
			for _, id := range slices.Concat(session.Wait.Holders, session.Wait.Ahead) {
				blocks[id] = true
			}
		}
	}

	var sessions []sqldb.Session
	for id, session := range byID {
		if session.Kind == pb.Session_OPEN || session.Wait != nil || blocks[id] {
			sessions = append(sessions, *session)
		}
	}
	return sessions, nil
}

// ReadWaits implements sqldb.WaitEnder.
func (s *store) ReadWaits(ctx context.Context) (sessions []sqldb.Session, err error) {
	err = s.withControl(ctx, func(conn *pgx.Conn) (err error) {
		var anyWaits bool
		if err = conn.QueryRow(ctx, sqlAnyWait).Scan(&anyWaits); anyWaits {
			sessions, err = s.readSessions(ctx, conn)
		}
		return err
	})
	return sessions, err
}

// EndWaits implements sqldb.WaitEnder.
func (s *store) EndWaits(ctx context.Context, sessions []sqldb.Session) (ended []string, err error) {
	err = s.withControl(ctx, func(conn *pgx.Conn) (failed error) {
		for _, session := range sessions {
			found, err := branchOf(session).terminateIf(ctx, conn, sqlStillWaits)
			failed = errors.Join(failed, err)
			if found {
				ended = append(ended, session.ID)
			}
		}
		return failed
	})
	return ended, err
}

func branchOf(open sqldb.Session) runningBranch {
	pid, _ := strconv.ParseInt(open.ID, 10, 32)
	return runningBranch{PID: int32(pid), Transaction: open.Handle}
}

// ListSessions implements sqldb.SessionLister. The server shows the agent the age only of the applications' sessions.
func (s *store) ListSessions(ctx context.Context) ([]*pb.Session, error) {
	var sessions []sqldb.Session
	err := s.withControl(ctx, func(conn *pgx.Conn) (err error) {
		sessions, err = s.readSessions(ctx, conn)
		for i, session := range sessions {
			if session.Kind != pb.Session_PREPARED {
				sessions[i].Age = branchOf(session).ageAt(ctx, conn, time.Now())
			}
		}
		return err
	})
	return sqldb.Proto(sessions), wrap("list the sessions", err)
}

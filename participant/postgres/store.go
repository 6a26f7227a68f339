package postgres

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

// store is a PostgreSQL participant. It may be used concurrently.
type store struct {
	refusesPayloads bool // Options.Work was nil

	options Options
	// work executes branches, settlers runs batched COMMIT PREPARED and ROLLBACK PREPARED, and control everything
	// else. Separate pools keep a branch that needs a second session from waiting for another branch.
	work, control, settlers *pool
	sizes                   poolSizes
	dials                   dialLimit
	logins                  sqldb.Logins
	sockets                 sqlbranch.Sockets
	looks                   sqlbranch.Looks
	connectTimeout          retry.Timeout
	recountTimeout          retry.Timeout
	entryUsers              *semaphore.Weighted // see withID
	capacity                int                 // max_prepared_transactions
	limiter                 *sqlbranch.Limiter
	prepared                sqlbranch.PreparedSet
	applications            atomic.Int64 // prepared application branches of the database, as last listed

	watch pgschema.Watch // of FindHazards

	lacksClientCheck atomic.Bool // see applySettings

	growth  *rate.Limiter // see growEvery
	servers *sqldb.Servers
	server  *sqldb.Server // that of the DSN's first host, whose limit on growth applies to all

	// The result and the time of the last search of EndExpired, which alone uses them.
	deadlines map[runningBranch]time.Time
	searched  time.Time
	// The result of the last search of LongRunning, which alone uses it.
	runLocks map[runLock]bool

	// Commits and Rollbacks of branches that this process has prepared, and Rollbacks of unknown ones.
	commits, rollbacks, tombstones batcher

	incarnation string                 // as of Open
	cluster     atomic.Pointer[string] // id of the bound cluster; nil if unknown
	target      sqlbranch.Target
	hosts       atomic.Pointer[map[string]host] // by instance, as ListInstances has last found them
	finished    sqlbranch.Cursor

	configured    atomic.Pointer[configured] // as of the newest session for branches
	canceledWaits atomic.Uint64              // see onNotice
}

// cleanTimeout bounds cleanup and other queries that run without a caller's deadline.
const cleanTimeout = 2 * time.Second

// Close closes all connections. Prepared branches stay prepared.
func (s *store) Close() error {
	// A pool waits for the connections that are in use, and work that has outlived its caller may have some.
	defer s.sockets.CloseAll()
	defer time.AfterFunc(cleanTimeout, s.sockets.CloseAll).Stop()

	for _, pool := range s.pools() {
		if pool != nil {
			pool.Close()
		}
	}
	return nil
}

func (s *store) Name() string { return s.options.Name }

func (s *store) pools() []*pool {
	return []*pool{s.work, s.control, s.settlers}
}

// maxPrepared returns this process's limit on prepared branches. It leaves half of the capacity to another
// database on the server, which may hold the other branches of the same transactions.
func (s *store) maxPrepared() int {
	return max(s.capacity/2, min(s.capacity, s.options.MaxBranches))
}

// countPrepared returns the number that the limiter compares with maxPrepared. Application branches cannot be made to
// wait. They count only where they exceed the rest of the capacity, so that they do not starve submitted branches.
func (s *store) countPrepared() int {
	return s.prepared.Count() + max(0, int(s.applications.Load())-(s.capacity-s.maxPrepared()))
}

// recount refreshes s.prepared, because other endpoints settle branches too.
func (s *store) recount() {
	ctx, done := s.recountTimeout.Start(context.Background(), cleanTimeout)
	defer done()

	// On failure the limiter schedules another recount.
	_ = s.withControl(ctx, func(conn *pgx.Conn) error {
		_, err := s.list(ctx, conn)
		return err
	})
}

func (s *store) owner() sqlbranch.Owner {
	o := sqlbranch.Owner{Participant: s.options.Name}
	if c := s.cluster.Load(); c != nil {
		o.Cluster = *c
	}
	return o
}

// dialLimit allows one connection attempt per dialPause after a failed one. A recovering server forks for each
// attempt, so hundreds of waiting branches would slow it down.
type dialLimit struct {
	mu    sync.Mutex // guards the fields below
	err   error      // of the last attempt
	again time.Time  // earliest next attempt
}

const dialPause = 50 * time.Millisecond

func (d *dialLimit) check(now time.Time) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.err != nil && now.Before(d.again) {
		return fmt.Errorf("the last connection attempt failed: %w", d.err)
	}
	d.again = now.Add(dialPause)
	return nil
}

// report records the result of an attempt. Only a failure to connect starts the limit. While it lasts, other failures
// replace that error, because the server may be back and have another problem, which the operator must see.
func (d *dialLimit) report(err error) {
	callerGaveUp := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)

	d.mu.Lock()
	defer d.mu.Unlock()
	if limited := d.err != nil; isConnectError(err) || limited && !callerGaveUp {
		d.err = err
	}
}

// withControl runs do on a control connection and marks transient errors.
func (s *store) withControl(ctx context.Context, do func(conn *pgx.Conn) error) error {
	conn, err := s.acquire(ctx, s.control)
	if err != nil {
		return s.markTransient(err)
	}
	defer conn.Release()
	return s.markTransient(do(conn.Conn()))
}

const sqlUnlock = `SELECT pg_advisory_unlock_all()`

// withID runs do with the state of id, under the advisory lock that serializes the participant's endpoints. This
// lock does not keep a branch from being prepared; the entry's row lock does.
func (s *store) withID(ctx context.Context, id string, do func(conn *pgx.Conn, view sqlbranch.View) error) error {
	// The table of entries may be locked until a branch is settled, so leave connections for that (P17).
	if err := s.entryUsers.Acquire(ctx, 1); err != nil {
		return s.markTransient(err)
	}
	defer s.entryUsers.Release(1)

	return s.withControl(ctx, func(conn *pgx.Conn) error {
		batch := &pgx.Batch{}
		batch.Queue("SELECT pg_advisory_lock($1)", s.owner().LockKey(id))
		// The following statements see everything committed before the lock was acquired.
		view, err := s.readState(ctx, conn, batch, id)
		if isCode(err, lockNotAvailable) {
			err = fmt.Errorf("another endpoint is working on transaction %s, or maintenance has locked the journal: %w", id, err)
		}
		if err == nil {
			err = do(conn, view)
		}
		if err == nil {
			err = s.awaitStandby(ctx, conn)
		}
		unlock, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanTimeout)
		defer cancel()
		if _, err := conn.Exec(unlock, sqlUnlock); err != nil {
			_ = conn.Close(unlock) // the lock ends with the session
		}
		return err
	})
}

// readState appends queries for the state of id to batch and sends it. It reads the list of prepared
// transactions before the rows, as sqlbranch.Merge requires.
func (s *store) readState(ctx context.Context, conn *pgx.Conn, batch *pgx.Batch, id string) (view sqlbranch.View, err error) {
	owner := s.owner()
	var gids []string
	var entry, overlay, result []byte
	batch.Queue(`SELECT gid FROM `+sqlPreparedHere+`
WHERE starts_with(gid, $1) AND right(gid, $2) = $3`, owner.GIDPrefix(), len(id)+1, ":"+id).Query(collect(&gids))
	batch.Queue(sqlRows, s.options.Name, id).QueryRow(func(row pgx.Row) error { return row.Scan(&entry, &overlay, &result) })
	if err := conn.SendBatch(ctx, batch).Close(); err != nil {
		return view, fmt.Errorf("read the state of transaction %s: %w", id, err)
	}
	var held []resource.Ref
	for _, gid := range gids {
		if ref, whose := owner.ParseGID(gid); whose == sqlbranch.Ours && ref.ID == id {
			held = append(held, ref)
		}
	}
	if len(held) > 1 {
		return view, fmt.Errorf("the database has %d prepared branches of transaction %s instead of at most one: its entry was changed externally", len(held), id)
	}
	if view, err = sqlbranch.Decode(id, entry, overlay, held...); view.Overlay != nil {
		view.Overlay.Result = result
	}
	return view, err
}

// write executes a statement that makes a durable write.
func (s *store) write(ctx context.Context, conn *pgx.Conn, sql string, args ...any) error {
	return s.options.writeHook(func() error {
		_, err := conn.Exec(ctx, sql, args...)
		return err
	})
}

func (s *store) putOverlay(ctx context.Context, conn *pgx.Conn, o sqlbranch.Overlay) error {
	return s.write(ctx, conn, sqlPutOverlay, s.options.Name, o.Branch.ID, o.Encode(), o.Result)
}

// isCode reports whether err is a PostgreSQL error with the given SQLSTATE.
func isCode(err error, code string) bool {
	e, ok := errors.AsType[*pgconn.PgError](err)
	return ok && e.Code == code
}

// quoteGID returns the GID as an SQL literal, for statements that take no parameters. A GID needs no escaping.
func quoteGID(owner sqlbranch.Owner, ref resource.Ref) string { return "'" + owner.GID(ref) + "'" }

func milliseconds(d time.Duration) string {
	return strconv.FormatInt(max(1, d.Milliseconds()), 10)
}

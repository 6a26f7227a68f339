package mysql

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// pollEvery is the interval at which awaitEnd reads the process list.
	pollEvery = 2 * time.Millisecond
	// listAge spaces reads of innodb_trx. The server refreshes that table only after 100 ms without a read.
	listAge = 105 * time.Millisecond
	// detachGrace is an extra wait after a session has disappeared. MariaDB offers its branch to other sessions
	// just before detaching it, and an XA COMMIT in that window succeeds without committing.
	detachGrace = 20 * time.Millisecond
	// endedWait bounds the wait for the session named in an entry; a restarted server may have reused its id.
	endedWait = time.Second
)

// transactionList caches which sessions have an InnoDB transaction.
type transactionList struct {
	mu      sync.Mutex      // guards the fields below; concurrent callers share one read
	started time.Time       // start of the read that produced waiting
	read    time.Time       // end of the last read
	waiting map[uint64]bool // by session, whether it waits for a lock
}

// runningSessions maps each session that now has an InnoDB transaction to whether it is waiting for a lock. It may
// include other sessions.
func (m *manager) runningSessions(ctx context.Context) (map[uint64]bool, error) {
	l := &m.transactions
	now := time.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.started.After(now) {
		return l.waiting, nil
	}
	for wait := listAge; ; wait = listAge + rand.N(2*listAge) { // jitter: two processes in lockstep would prevent the refresh
		if err := retry.Sleep(ctx, wait-time.Since(l.read)); err != nil {
			return nil, participant.Transient(err)
		}
		started := time.Now()
		sessions, fresh, err := m.readTransactions(ctx)
		l.read = time.Now()
		if err != nil {
			return nil, err
		}
		if fresh {
			l.started = started
			l.waiting = sessions
			return sessions, nil
		}
	}
}

// readTransactions reads innodb_trx. The result is fresh if it contains this query itself.
func (m *manager) readTransactions(ctx context.Context) (waiting map[uint64]bool, fresh bool, err error) {
	query := fmt.Sprintf("SELECT /* concordat %d */ trx_mysql_thread_id, trx_state = 'LOCK WAIT', trx_query FROM information_schema.innodb_trx", rand.Uint64())
	waiting = map[uint64]bool{}
	err = transact(ctx, m.control, sql.LevelDefault, func(tx *sql.Tx) error {
		if err := execOn(ctx, tx, "START TRANSACTION WITH CONSISTENT SNAPSHOT"); err != nil { // so that InnoDB lists it
			return err
		}
		var session uint64
		var waits bool
		var text sql.NullString
		return each(ctx, tx, query, []any{&session, &waits, &text}, func() error {
			waiting[session] = waits
			fresh = fresh || text.String == query
			return nil
		})
	})
	if myschema.IsUnprintableStatement(err) {
		waiting, err = m.readSessions(ctx)
		return waiting, true, err
	}
	return waiting, fresh, err
}

// readSessions stands in for innodb_trx while MySQL cannot show that table. It reads the performance schema, which has
// no cache. The result has every session, even those without a transaction. A session stays there until after it has
// left InnoDB. If that schema is off, the error lasts only as long as the statement that hides innodb_trx.
func (m *manager) readSessions(ctx context.Context) (waiting map[uint64]bool, _ error) {
	query := "SELECT id, PS_THREAD_ID(id) IN (SELECT requesting_thread_id FROM performance_schema.data_lock_waits) IS TRUE" +
		" FROM " + m.server.SQLProcesslist()
	waiting = map[uint64]bool{}

	var session uint64
	var waits bool
	err := each(ctx, m.control, query, []any{&session, &waits}, func() error {
		waiting[session] = waits
		return nil
	})
	if err != nil {
		return nil, participant.Transient(err)
	}
	return waiting, nil
}

// endSession kills a session and waits until it is gone.
func (m *manager) endSession(ctx context.Context, session uint64) error {
	switch err := execOn(ctx, m.control, fmt.Sprintf("KILL CONNECTION %d", session)); {
	case errorNumber(err) == errNoSuchThread:
		return nil
	case errorNumber(err) == errKillDenied:
		return fmt.Errorf("session %d belongs to another user and cannot be killed: give every process of the participant "+
			"the same user, or GRANT CONNECTION ADMIN: %w", session, err)
	case err != nil:
		return err
	}
	return m.awaitEnd(ctx, session)
}

// awaitEnd waits until neither the server nor InnoDB lists the session.
func (m *manager) awaitEnd(ctx context.Context, session uint64) error {
	for {
		var n int
		err := m.control.QueryRowContext(ctx, "SELECT COUNT(*) FROM "+m.server.SQLProcesslist()+" WHERE id = ?", session).Scan(&n)
		if err != nil {
			return err
		}
		if n == 0 {
			break
		}
		if err := retry.Sleep(ctx, pollEvery); err != nil {
			return participant.Transient(fmt.Errorf("session %d has not ended yet: %w", session, err))
		}
	}
	for {
		running, err := m.runningSessions(ctx)
		if _, listed := running[session]; err != nil || !listed {
			return err
		}
	}
}

// holderOf returns the id of the session that holds a user-level lock, or 0 if there is none.
func (m *manager) holderOf(ctx context.Context, lock string) (id uint64, err error) {
	err = m.control.QueryRowContext(ctx, "SELECT COALESCE(IS_USED_LOCK(?), 0)", lock).Scan(&id)
	return id, err
}

// endOwner kills the session that owns branch, if any.
func (m *manager) endOwner(ctx context.Context, branch resource.Ref) error {
	owner, err := m.holderOf(ctx, m.lockName(branch))
	if err != nil || owner == 0 {
		return err
	}
	return m.endSession(ctx, owner)
}

// detach ensures that no session owns the prepared branch, so that another session can settle it (I2). Its XA PREPARE
// may still be running at another process.
func (m *manager) detach(ctx context.Context, branch resource.Ref) error {
	if m.server.detaches {
		return nil
	}
	if err := m.endOwner(ctx, branch); err != nil {
		return err
	}
	row, err := m.readUncommitted(ctx, branch.ID)
	if err != nil && errorNumber(err) != errLockTimeout { // after the tableLockTimeout, endedWait has passed too
		return err
	}
	if row.branch == branch {
		within, cancel := context.WithTimeout(ctx, endedWait)
		defer cancel()
		err := m.awaitEnd(within, row.session)
		waitedEnough := ctx.Err() == nil && errors.Is(within.Err(), context.DeadlineExceeded)
		if err != nil && !waitedEnough {
			return err
		}
	}
	return retry.Sleep(ctx, detachGrace)
}

// limitLockWaits kills a statement of the session that waits for a lock for more than a quarter of the budget
// (P12). stop ends the monitoring and returns a CONFLICT error if a statement was killed.
func (m *manager) limitLockWaits(ctx context.Context, s *session) (stop func() error) {
	limit := sqlbranch.LockWait(sqlbranch.Budget(ctx))
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() { ended <- m.endLockWait(ctx, s.raw.session, limit) }()
	return func() error {
		cancel()
		return <-ended
	}
}

// endLockWait kills the session's statement if two consecutive polls find it waiting for a lock.
func (m *manager) endLockWait(ctx context.Context, session uint64, limit time.Duration) error {
	for waited := false; retry.Sleep(ctx, limit/2) == nil; {
		waitsForLock, err := m.runningSessions(ctx)
		if err != nil {
			return nil
		}
		if waited && waitsForLock[session] {
			// Not canceled by stop: a KILL that comes late would end the next statement.
			within, cancel := context.WithTimeout(context.WithoutCancel(ctx), sqlbranch.MaxLockWait)
			defer cancel()
			if _, err := m.control.ExecContext(within, fmt.Sprintf("KILL QUERY %d", session)); err != nil {
				return nil
			}
			return abort.Errorf(pb.Reason_CONFLICT, "a lock wait exceeded %s, a quarter of the budget; %s", limit.Round(time.Millisecond), mayRetry)
		}
		waited = waitsForLock[session]
	}
	return nil
}

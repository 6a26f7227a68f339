package mysql

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// pollEvery is the interval at which awaitEnd reads the process list.
	pollEvery = 2 * time.Millisecond
	// detachGrace is an extra wait after a session has disappeared. MariaDB offers its branch to other sessions
	// just before detaching it, and an XA COMMIT in that window succeeds without committing.
	detachGrace = 20 * time.Millisecond
	// endedWait bounds the wait for the session named in an entry; a restarted server may have reused its id.
	endedWait = time.Second
)

// runningSessions returns the sessions that now have an InnoDB transaction. It may include others.
func (m *manager) runningSessions(ctx context.Context) (map[uint64]bool, error) {
	for {
		all, err := m.listTransactions(ctx)
		switch {
		case errors.Is(err, sqldb.ErrWaitsHidden):
			continue
		case myschema.IsUnprintableStatement(err): // a session stays in the process list until after it has left InnoDB
			sessions, err := mapping[bool](ctx, m.control, "SELECT id, TRUE FROM "+m.server.SQLProcesslist())
			running := map[uint64]bool{}
			for id := range sessions {
				session, _ := strconv.ParseUint(id, 10, 64)
				running[session] = true
			}
			return running, participant.Transient(err)
		case ctx.Err() != nil:
			return nil, participant.Transient(ctx.Err())
		}

		running := map[uint64]bool{}
		for _, t := range all {
			running[t.session] = true
		}
		return running, err
	}
}

// endSession kills a session and waits until it is gone.
func (m *manager) endSession(ctx context.Context, session uint64) error {
	switch wasFound, err := m.kill(ctx, session, fmt.Sprint(session)); {
	case err == nil && !wasFound:
		return nil
	case errorNumber(err) == errKillDenied:
		return fmt.Errorf("session %d belongs to another user and cannot be killed: give every process of the participant "+
			"the same user, or GRANT CONNECTION ADMIN: %w", session, err)
	case err != nil:
		return err
	}
	return m.awaitEnd(ctx, session)
}

// kill is myschema.Server.Kill on a control connection.
func (m *manager) kill(ctx context.Context, id uint64, session string) (wasFound bool, err error) {
	err = m.onControl(ctx, func(c *sql.Conn) (err error) {
		wasFound, err = m.server.Kill(ctx, c, id, session)
		return err
	})
	return wasFound, err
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
		if err != nil || !running[session] {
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
		now, err := m.readMonitor(ctx)
		if err != nil {
			continue
		}
		waits := now[session].isWaiting
		if waited && waits {
			// Not canceled by stop: a KILL that comes late would end the next statement.
			within, cancel := context.WithTimeout(context.WithoutCancel(ctx), sqlbranch.MaxLockWait)
			defer cancel()
			_ = execOn(within, m.control, fmt.Sprintf("KILL QUERY %d", session)) // even after an error, it may have arrived
			return abort.Errorf(pb.Reason_CONFLICT, "a lock wait exceeded %s, a quarter of the budget; %s", limit.Round(time.Millisecond), mayRetry)
		}
		waited = waits
	}
	return nil
}

package mysql

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"time"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var _ participant.Interactive = (*Manager)(nil)

// Do calls fn in a transaction, with the statements that a Work may use. If fn returns an error or ignores a failed
// statement, Do undoes its changes and returns an error. fn must not keep conn or wait for another call of Do.
//
// If ctx carries an interactive transaction, fn joins it: it sees the earlier changes of that transaction, and its
// own commit with it. The Manager must be served (participant.Serve). After a lock conflict or the loss of the session,
// Do returns a *participant.Refusal, and the caller's transaction runs again. Without such a transaction, Do commits.
func (m *Manager) Do(ctx context.Context, fn func(conn *sql.Conn) error) error {
	if interactive.FromContext(ctx) != nil {
		return m.openBranches.Do(ctx, participant.Operation{
			Local:  func(b participant.Session) error { return fn(b.(*openSession).conn) },
			Remote: func(conn net.Conn) error { return doRemote(ctx, conn, fn) },
		})
	}
	s, err := m.connect(ctx, m.application)
	if err != nil {
		return err
	}
	defer s.destroy() // rolls back
	if err := cmp.Or(s.useWorkRoles(ctx), s.exec(ctx, "BEGIN")); err != nil {
		return err
	}
	s.raw.startWork(m.checkStatement)
	if err := cmp.Or(fn(s.conn), s.raw.endWork()); err != nil {
		return err
	}
	return s.exec(ctx, "COMMIT")
}

// openSession is the XA transaction of an open branch. It writes the entry row only in Prepare, when the attempt is
// known. Until then a user-level lock keeps other endpoints from opening the same id.
type openSession struct {
	*session
	priority  uint64
	noWait    bool // innodb_lock_wait_timeout is 0
	submitted bool // Prepare has taken over the session
}

// OpenBranches implements participant.Interactive.
func (m *Manager) OpenBranches() *participant.OpenBranches { return m.openBranches }

// Begin implements participant.Interactive. Applications call Do.
func (m *Manager) Begin(ctx context.Context, t interactive.Transaction) (participant.Session, error) {
	if err := m.checkInstance(ctx); err != nil {
		return nil, err
	}
	s, err := m.connect(ctx, m.application)
	if err != nil {
		return nil, sqlbranch.SessionLost(err)
	}
	s.nonce = 1 + rand.Uint64N(1<<62)
	s.xid, s.lock = m.openXID(t.ID, s.nonce), fmt.Sprintf("concordat-open:%x", m.owner.Load().OpenLockKey(t.ID))
	var free bool
	// This read precedes XA START so that it does not fix the branch's snapshot.
	err = s.conn.QueryRowContext(ctx, "SELECT NOT EXISTS (SELECT 1 FROM "+m.server.journal+".concordat_entry WHERE "+m.whereID(t.ID)+") AND GET_LOCK('"+s.lock+"', 0)").Scan(&free)
	if err == nil && !free {
		s.destroy()
		return nil, participant.ErrInUse
	}
	if err == nil {
		err = s.exec(ctx, fmt.Sprintf("SET wait_timeout = %d", (t.IdleTimeout+sqlbranch.IdleGrace)/time.Second), "XA START "+s.xid,
			fmt.Sprintf("INSERT INTO %s.concordat_open VALUES ('%s', %d, '%s', %d)", m.server.journal, m.options.Name, t.Priority, t.ID, s.nonce))
	}
	if err == nil {
		err = s.useWorkRoles(ctx)
	}
	if err != nil {
		s.destroy()
		return nil, sqlbranch.SessionLost(err)
	}
	return &openSession{session: s, priority: t.Priority}, nil
}

func (b *openSession) Run(ctx context.Context, operation func() error) (err error) {
	interrupt := context.AfterFunc(ctx, b.terminate)
	defer func() {
		if !interrupt() {
			err = errors.Join(sqlbranch.SessionLost(context.Cause(ctx)), err)
		}
	}()
	if err := errors.Join(b.setLockWait(ctx), b.exec(ctx, "SAVEPOINT concordat")); err != nil {
		return sqlbranch.SessionLost(err)
	}
	b.raw.startWork(b.m.checkStatement)
	err = operation()
	failed := b.raw.endWork()
	if b.raw.isBusy() {
		return fmt.Errorf("%w: it did not close its sql.Rows", participant.ErrBroken)
	}
	if e, ok := errors.AsType[*mysql.MySQLError](failed); ok && classOf(e).code == pb.Reason_CONFLICT {
		return participant.Conflict("%v", e)
	}
	if err = cmp.Or(err, failed); err != nil {
		if undo := b.exec(ctx, "ROLLBACK TO concordat"); undo != nil {
			return sqlbranch.SessionLost(errors.Join(err, undo))
		}
	}
	return err
}

// setLockWait lets the next operation wait for locks only if no older open branch could hold them (H8). The server
// names the actual holder at most ten times a second, which is too slow for a hot row. MySQL always waits.
func (b *openSession) setLockWait(ctx context.Context) error {
	if !b.m.server.mariaDB {
		return nil
	}
	var oldest uint64
	err := b.m.scanUncommitted(ctx, "SELECT nonce FROM concordat_open WHERE participant = ? ORDER BY priority, id LIMIT 1", []any{b.m.options.Name}, &oldest)
	noWait := oldest != b.nonce
	if err != nil || noWait == b.noWait {
		return err
	}
	if b.noWait = noWait; noWait {
		return b.exec(ctx, "SET innodb_lock_wait_timeout = 0")
	}
	return b.exec(ctx, "SET innodb_lock_wait_timeout = 1")
}

// Prepare returns only transient errors, so that the retry votes from the journal.
func (b *openSession) Prepare(ctx context.Context, w participant.Work) (participant.Vote, error) {
	err := cmp.Or(b.useJournalRole(ctx), b.exec(ctx, fmt.Sprintf("DELETE FROM %s.concordat_open WHERE %s AND priority = %d AND nonce = %d",
		b.m.server.journal, b.m.whereID(w.ID), b.priority, b.nonce)))
	if err != nil {
		return participant.Vote{}, participant.Transient(err)
	}
	b.branch, b.submitted = w.Ref, true
	if _, err := b.m.prepareSession(ctx, b.session, w); err != nil {
		vote, err := voteFor(ctx, err)
		return vote, participant.Transient(err)
	}
	return participant.Prepared(nil), nil
}

func (b *openSession) Close() {
	if !b.submitted {
		b.abandon()
	}
}

// Waiters implements participant.Interactive. It returns connection ids.
func (m *Manager) Waiters(ctx context.Context, sessions []participant.Session) ([][]string, error) {
	waits, err := m.readLockWaits(ctx)
	waiters := make([][]string, len(sessions))
	for i, b := range sessions {
		for _, w := range waits {
			if w.owner == b.(*openSession).raw.session {
				waiters[i] = append(waiters[i], strconv.FormatUint(w.session, 10))
			}
		}
	}
	return waiters, err
}

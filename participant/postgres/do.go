package postgres

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A running operation checks for older blockers at intervals that double from firstLockCheck to lastLockCheck.
const firstLockCheck, lastLockCheck = 5 * time.Millisecond, 80 * time.Millisecond

var _ participant.Interactive = (*Store)(nil)

// Do calls fn in a transaction. If fn returns an error or ignores a failed statement, Do undoes its
// changes and returns an error. fn must not end tx, and must not wait for another call of Do.
//
// If ctx carries an interactive transaction, fn joins it: it sees the earlier changes of that transaction, and its
// own commit with it, in READ COMMITTED. The Store must be served (participant.Serve). After a lock conflict or the
// loss of the session, Do returns a *participant.Refusal, and the caller's transaction runs again. Without such a
// transaction, Do commits, at the configured isolation level.
func (s *Store) Do(ctx context.Context, fn func(tx pgx.Tx) error) error {
	if interactive.FromContext(ctx) != nil {
		return s.branches.Do(ctx, participant.Operation{
			Local:  func(b participant.Session) error { return callOperation(b.(*openSession).tx, fn) },
			Remote: func(conn net.Conn) error { return s.doRemote(ctx, conn, fn) },
		})
	}
	conn, err := s.acquire(ctx, s.work)
	if err != nil {
		return connectError(err)
	}
	defer s.release(conn, false)
	return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error { return fn(branchTx{tx}) })
}

// callOperation calls fn and converts the state in which it leaves the session to an error of Session.Run.
func callOperation(tx pgx.Tx, fn func(pgx.Tx) error) error {
	err := fn(branchTx{tx})
	e, isPgError := errors.AsType[*pgconn.PgError](err)
	switch conn := tx.Conn().PgConn(); {
	case conn.IsClosed():
		return sqlbranch.SessionLost(err)
	case conn.IsBusy():
		return fmt.Errorf("%w: it did not close its pgx.Rows", participant.ErrBroken)
	case conn.TxStatus() == 'I':
		return fmt.Errorf("%w: %w", participant.ErrBroken, errEnded)
	case isPgError && classOf(e).code == pb.Reason_CONFLICT:
		return participant.Conflict("%s", describe(e))
	case err == nil && conn.TxStatus() == 'E':
		return errors.New("a statement failed, and the function passed to Do ignored the error")
	}
	return err
}

// openSession is the transaction of an open branch. It writes the entry row only in Prepare, when the attempt is
// known. Until then an advisory lock keeps other endpoints from opening the same id.
type openSession struct {
	execution
	pid    int32
	name   string // its application_name; an older branch has a lower name
	tx     pgx.Tx // the savepoint of the running operation
	joined bool   // another endpoint has used the session
}

// OpenBranches implements participant.Interactive.
func (s *Store) OpenBranches() *participant.OpenBranches { return s.branches }

// Begin implements participant.Interactive. Applications call Do.
func (s *Store) Begin(ctx context.Context, t interactive.Transaction) (participant.Session, error) {
	conn, err := s.acquire(ctx, s.interactive)
	if err != nil {
		return nil, sqlbranch.SessionLost(connectError(err))
	}
	b := &openSession{execution: execution{s: s, conn: conn, seed: strconv.FormatInt(rand.Int64(), 10)}}
	var free bool
	batch := &pgx.Batch{}
	batch.Queue("BEGIN ISOLATION LEVEL READ COMMITTED")
	batch.Queue(sqlOpen, s.options.Name, t.ID, s.owner().OpenLockKey(t.ID), openName(t), milliseconds(t.IdleTimeout+sqlbranch.IdleGrace)).
		QueryRow(func(row pgx.Row) error { return row.Scan(&free, &b.pid, &b.name, nil) })
	batch.Queue(sqlSetSeal, milliseconds(sqlbranch.MaxLockWait), b.seed)
	switch err = conn.SendBatch(ctx, batch).Close(); {
	case err != nil:
		if ctx.Err() == nil {
			s.interactive.Reset() // the other connections are probably broken too
		}
		err = sqlbranch.SessionLost(err)
	case !free:
		err = participant.ErrInUse
	default:
		err = s.checkInstance()
	}
	if err != nil {
		b.Close()
		return nil, err
	}
	return b, nil
}

// openName returns the application_name of an open branch. The server keeps its first 63 bytes.
func openName(t interactive.Transaction) string {
	return fmt.Sprintf("%s%016x:%.31s", openPrefix, t.Priority, t.ID)
}

func (b *openSession) Run(ctx context.Context, operation func() error) (err error) {
	socket := b.conn.Conn().PgConn().Conn()
	interrupt := context.AfterFunc(ctx, func() { _ = socket.Close() })
	defer func() {
		if !interrupt() {
			_ = socket.Close() // before the connection returns to its pool
			err = errors.Join(sqlbranch.SessionLost(context.Cause(ctx)), err)
		}
	}()
	if b.tx, err = b.conn.BeginTx(ctx, pgx.TxOptions{BeginQuery: "SAVEPOINT concordat", CommitQuery: "RELEASE concordat"}); err != nil {
		return sqlbranch.SessionLost(err)
	}
	if err = b.waitOrDie(ctx, operation); participant.EndsBranch(err) {
		if b.joined {
			_ = socket.Close() // a response to the other endpoint may be unread
		}
		return err
	}
	var failed error
	if err != nil {
		_, failed = b.conn.Exec(ctx, "ROLLBACK TO concordat")
	}
	if failed == nil {
		failed = b.tx.Commit(ctx)
	}
	switch {
	case isCode(failed, "3B001"): // the savepoint is gone
		return fmt.Errorf("%w: %w", participant.ErrBroken, errEnded)
	case failed != nil:
		return sqlbranch.SessionLost(failed)
	}
	return err
}

// waitOrDie calls operation, and cancels its statement if that waits for an older open branch (H8).
func (b *openSession) waitOrDie(ctx context.Context, operation func() error) (err error) {
	ctx, cancel := context.WithCancel(ctx)
	blocker := make(chan string, 1)
	go func() {
		name := ""
		for delay := firstLockCheck; name == "" && participant.Sleep(ctx, delay) == nil; delay = min(2*delay, lastLockCheck) {
			// The query must finish before the session continues, or it could cancel a later statement.
			within, done := context.WithTimeout(context.Background(), cleanTimeout)
			if conn, err := b.s.acquire(ctx, b.s.control); err == nil { // after an error, lock_timeout ends the wait
				_ = conn.QueryRow(within, sqlCancelYounger, b.pid, b.name).Scan(&name, nil)
				conn.Release()
			}
			done()
		}
		blocker <- name
	}()
	defer func() {
		cancel()
		if name := <-blocker; name != "" && !errors.Is(err, participant.ErrBroken) {
			err = participant.Conflict("an older transaction has the lock (session %s)", name)
		}
	}()
	return operation()
}

// Prepare checks the seal, writes the entry row and prepares, in one round trip.
func (b *openSession) Prepare(ctx context.Context, w participant.Work) (participant.Vote, error) {
	b.w, b.owner = w, b.s.owner()
	batch := &pgconn.Batch{}
	for _, reset := range roleResets {
		batch.ExecParams(reset, nil, nil, nil, nil)
	}
	// The seal is checked before the entry is written, so the claim comes between the results of readPrepare.
	sealAt := len(roleResets)
	prepareAt := sealAt + 1 + claimStatements
	if err := errors.Join(b.queue(ctx, batch, sqlCheckSeal, b.sealArguments()...), b.queueClaim(ctx, batch)); err != nil {
		return b.s.voteOn(ctx, sqlbranch.SessionLost(err))
	}
	batch.ExecParams(b.sqlPrepare(), nil, nil, nil, nil)
	err := b.s.options.writeHook(func() error {
		at, err := b.run(ctx, batch, func(at int, result *pgconn.ResultReader) error {
			switch at {
			case sealAt:
				return b.readPrepare(0, result)
			case prepareAt:
				return b.readPrepare(1, result)
			}
			_, err := result.Close()
			return err
		})
		if e, ok := errors.AsType[*pgconn.PgError](err); ok && at < prepareAt && (at > sealAt || e.Code == "25P03") {
			return participant.Transient(errInUse) // not prepared; the retry votes from the journal
		}
		return b.prepareError(at-sealAt, err)
	})
	if errors.Is(err, errInUse) {
		return participant.Vote{}, err
	}
	return b.voteOnPrepare(ctx, nil, err)
}

func (b *openSession) Close() {
	ctx, cancel := context.WithTimeout(context.Background(), cleanTimeout)
	defer cancel()
	if rollback(ctx, b.conn.Conn()); b.joined {
		dropStatements(ctx, b.conn.Conn()) // pgx does not know the ones that another endpoint prepared
	}
	b.s.release(b.conn, false)
}

// Waiters implements participant.Interactive. It returns process ids.
func (s *Store) Waiters(ctx context.Context, sessions []participant.Session) (waiters [][]string, err error) {
	var pids []int32
	for _, b := range sessions {
		pids = append(pids, b.(*openSession).pid)
	}
	err = s.withControl(ctx, func(conn *pgx.Conn) error {
		rows, _ := conn.Query(ctx, sqlWaiters, pids) // CollectRows returns the error
		waiters, err = pgx.CollectRows(rows, pgx.RowTo[[]string])
		return err
	})
	return waiters, err
}

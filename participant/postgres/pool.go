package postgres

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"golang.org/x/time/rate"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

// After a leader change, all waiting work arrives at an agent that has been a standby. pgxpool opens a connection for
// each caller that finds none idle, and the caller then waits for that particular connection. A login costs the server
// far more than a branch, so nothing would finish until all callers had logged in.
//
// A standby of a busy database therefore keeps a session open in each pool, and callers queue for the open sessions while
// the pool grows. The options of pgxpool offer neither: MinConns would also apply to an idle database.

// growEvery is how often the pools of a store open another session while the open ones are serving the queue. Logins
// slow the open sessions down, so unlimited growth would make the queue longer, and cause still more logins.
const growEvery = 100 * time.Millisecond

// sessionWait is how long a caller waits for a session of a pool that may be unable to grow.
const sessionWait = time.Second

// pool is a pgxpool.Pool that causes no connection storm. Get its connections with store.acquire.
type pool struct {
	*pgxpool.Pool
	growing  chan struct{} // a semaphore for the callers that open a connection
	released chan struct{} // each release wakes one waiting caller
	releases atomic.Uint64
}

func wrapPool(p *pgxpool.Pool) *pool {
	return &pool{
		Pool:     p,
		growing:  make(chan struct{}, sqlbranch.MaxConnecting),
		released: make(chan struct{}, p.Stat().MaxConns()),
	}
}

// pooledConn is a connection that was acquired from a pool.
type pooledConn struct {
	*pgxpoolConn
	pool *pool
}

// pgxpoolConn keeps the name of the embedded field from hiding the method Conn.
type pgxpoolConn = pgxpool.Conn

// Release returns the connection to its pool.
func (c pooledConn) Release() {
	c.pgxpoolConn.Release()
	c.pool.releases.Add(1)
	select {
	case c.pool.released <- struct{}{}:
	default:
	}
}

// open returns the number of sessions that have logged in.
func (p *pool) open() int32 {
	stat := p.Stat()
	return stat.IdleConns() + stat.AcquiredConns()
}

// wouldGrow reports whether Acquire would open a connection now.
func (p *pool) wouldGrow() bool {
	stat := p.Stat()
	return stat.IdleConns() == 0 && stat.TotalConns() < stat.MaxConns()
}

// awaitTurn waits until Acquire would open no connection, or until the caller may open one. Unless there is an error, the
// caller must call done after Acquire.
func (p *pool) awaitTurn(ctx context.Context, growth *rate.Limiter, server *sqldb.Server) (done func(), err error) {
	for mayGrow, isStuck := false, false; p.wouldGrow(); {
		mayGrow = mayGrow || p.Stat().TotalConns() == 0 || (isStuck || growth.Allow()) && server.MayGrow()
		var growing chan struct{}
		var timeout <-chan time.Time
		if mayGrow {
			growing = p.growing
		} else {
			timeout = time.After(growEvery)
		}

		releases := p.releases.Load()
		select {
		case <-p.released:
			isStuck = false
		case <-timeout:
			isStuck = p.releases.Load() == releases // the open sessions may all be waiting for locks
		case growing <- struct{}{}:
			return func() { <-p.growing }, nil
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return func() {}, nil
}

// acquire gets a connection from p. If a login hangs or fails, the caller gets one of the open sessions instead.
func (s *store) acquire(ctx context.Context, p *pool) (pooledConn, error) {
	for {
		conn, err := s.tryAcquire(ctx, p)
		if err == errSessionIsFree {
			continue
		}
		if !isConnectError(err) || p.open() == 0 {
			return conn, err
		}

		select {
		case <-p.released:
		case <-time.After(sessionWait):
			return conn, participant.Transient(err)
		case <-ctx.Done():
			return conn, participant.Transient(err)
		}
	}
}

var errSessionIsFree = errors.New("an open session has become free")

// tryAcquire calls Acquire once, subject to the dialLimit. If a session becomes idle during a slow login, it stops
// waiting and returns errSessionIsFree.
func (s *store) tryAcquire(ctx context.Context, p *pool) (pooledConn, error) {
	done, err := p.awaitTurn(ctx, s.growth, s.server)
	if err != nil {
		return pooledConn{}, err
	}
	defer done()

	if err := s.dials.check(time.Now()); err != nil && p.Stat().IdleConns() == 0 {
		return pooledConn{}, err
	}

	ctx, leave := context.WithCancelCause(ctx)
	defer leave(nil)
	defer time.AfterFunc(sqlbranch.SlowLogin, func() {
		for range retry.Tries(ctx, growEvery, growEvery) {
			if stat := p.Stat(); stat.ConstructingConns() > 0 && stat.IdleConns() > 0 {
				leave(errSessionIsFree)
			}
		}
	}).Stop()

	// An attempt that Use has ended says nothing about the new instance, and must not fail the first calls to it.
	sameInstance := s.sockets.Context()
	conn, err := p.Acquire(ctx)
	if sameInstance.Err() == nil {
		s.dials.report(err)
	}
	if err != nil && context.Cause(ctx) == errSessionIsFree {
		err = errSessionIsFree
	}
	return pooledConn{conn, p}, err
}

// acquireSettler gets a session of s.settlers. It does not wait long for the pool's first login: prepared branches hold
// locks, so the caller should then settle them on a control session.
func (s *store) acquireSettler(ctx context.Context) (pooledConn, error) {
	if s.settlers.open() > 0 {
		return s.acquire(ctx, s.settlers)
	}
	if err := s.logins.Problem(); err != nil {
		return pooledConn{}, err
	}

	ctx, cancel := context.WithTimeout(ctx, sessionWait)
	defer cancel()
	return s.acquire(ctx, s.settlers)
}

var _ sqldb.Warmer = (*store)(nil)

// KeepWarm implements sqldb.Warmer.
func (s *store) KeepWarm(ctx context.Context) {
	s.touch(ctx, s.control, min(sqlbranch.WarmControlSessions, s.control.Stat().IdleConns()))

	pools := []*pool{s.settlers}
	if !s.refusesPayloads {
		pools = append(pools, s.work)
	}
	for _, p := range pools {
		stat := p.Stat()
		if slowLogin := stat.ConstructingConns() > 0; slowLogin {
			return
		}
		if stat.AcquiredConns() == 0 {
			s.touch(ctx, p, 1)
		}
	}
}

// touch acquires n sessions of p and releases them, so that they count as used.
func (s *store) touch(ctx context.Context, p *pool, n int32) {
	for range n {
		conn, err := s.acquire(ctx, p)
		if err != nil {
			return
		}
		defer conn.Release()
	}
}

package mysql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	controlConnections = 16 // for the journal and for settling branches, unless Options.MaxConnections lowers it
	pollConnections    = 1  // see manager.Poll
	lookConnections    = 2  // the new connections of ListInstances, which belong to no pool; see sqlbranch.Looks
	reserve            = 8  // connections left for operators
)

// growthPause is the least time between two looks at a pool that may not grow.
const growthPause = 10 * time.Millisecond

// poolSizes says how many connections a manager may open.
type poolSizes struct {
	maxBranches int // that execute at once
	control     int
}

func (p poolSizes) total() int { return p.maxBranches + p.control + pollConnections + lookConnections }

// sizePools divides limit among the pools. A limit of 0 means none.
func sizePools(maxBranches, limit int) poolSizes {
	p := poolSizes{maxBranches: maxBranches, control: controlConnections}
	for limit > 0 && p.total() > limit {
		if p.maxBranches > 1 && p.maxBranches >= p.control {
			p.maxBranches--
		} else {
			p.control--
		}
	}
	return p
}

// poolConnector makes the connections of one pool. database/sql would end an attempt with its caller's context, so a
// caller with little time would never get a connection from a slow server. poolConnector lets the attempt continue, and
// hands the connection to another caller.
type poolConnector struct {
	*connector
	db         *sql.DB
	shared     *sqldb.Server
	callers    atomic.Int32     // those in Connect, which db already counts as open connections
	connecting chan struct{}    // a semaphore for the attempts
	unclaimed  chan driver.Conn // unbuffered; has the connections whose callers have left
}

func (p *poolConnector) Connect(ctx context.Context) (driver.Conn, error) {
	select {
	case c := <-p.unclaimed:
		return c, nil
	default:
	}

	p.callers.Add(1)
	defer p.callers.Add(-1)
	if err := p.awaitGrowth(ctx); err != nil {
		return nil, err
	}

	ctx, leave := context.WithCancel(ctx)
	defer leave()
	connecting := p.connecting
	result := make(chan attempt)
	for slow := time.Tick(sqlbranch.SlowLogin); ; {
		select {
		case connecting <- struct{}{}:
			connecting = nil
			go p.attempt(result, ctx.Done())
		case a := <-result:
			if othersAreOpen := !p.oneUse && p.db.Stats().OpenConnections > 1; othersAreOpen && errorNumber(a.err) == errAccessDenied {
				return nil, participant.Transient(a.err)
			}
			return a.conn, a.err
		case c := <-p.unclaimed:
			return c, nil
		case <-slow:
			if p.db.Stats().Idle > 0 {
				return nil, driver.ErrBadConn // database/sql then takes the connection that has become free
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// awaitGrowth waits until the limits of the server allow another connection. They do not apply to a pool's first one, or
// to one that a branch uses once.
func (p *poolConnector) awaitGrowth(ctx context.Context) error {
	for !p.oneUse && p.db.Stats().OpenConnections > int(p.callers.Load()) && !p.shared.MayGrow() {
		// Callers that woke together would all go for the same connection.
		if err := retry.Sleep(ctx, growthPause+rand.N(growthPause)); err != nil {
			return err
		}
		if p.db.Stats().Idle > 0 {
			return driver.ErrBadConn // database/sql then takes the connection that has become free
		}
	}
	return nil
}

type attempt struct {
	conn driver.Conn
	err  error
}

// attempt connects, and sends the result unless the caller has left.
func (p *poolConnector) attempt(result chan<- attempt, left <-chan struct{}) {
	lifetime := p.m.sockets.Context()
	ctx, done := p.m.connectTimeout.Start(lifetime, max(sqlbranch.ConnectTimeout, p.m.dialTimeout))
	c, err := p.connector.Connect(ctx)
	done()
	<-p.connecting
	if err != nil && lifetime.Err() != nil { // the caller has not canceled anything
		err = driver.ErrBadConn
	}

	select {
	case result <- attempt{c, err}:
		return
	case <-left:
	}
	if err != nil {
		return
	}

	select {
	case p.unclaimed <- c:
		return
	case <-time.After(controlIdleTime):
	case <-lifetime.Done():
	}
	_ = c.Close()
}

// onControl calls f with a control connection, for statements that need one session.
func (m *manager) onControl(ctx context.Context, f func(*sql.Conn) error) error {
	c, err := m.control.Conn(ctx)
	if err != nil {
		return err
	}
	defer c.Close()
	return f(c)
}

var _ sqldb.LoginReporter = (*manager)(nil)

// Logins implements sqldb.LoginReporter.
func (m *manager) Logins() *sqldb.Logins { return &m.logins }

var _ sqldb.Warmer = (*manager)(nil)

// KeepWarm implements sqldb.Warmer. A submitted branch always gets a new connection (I5), so there is none to keep for it.
func (m *manager) KeepWarm(ctx context.Context) {
	pingIdle(ctx, m.control, sqlbranch.WarmControlSessions)
	pingIdle(ctx, m.poller, pollConnections)
}

// pingIdle pings up to n idle connections, so that neither the pool nor the server closes them.
func pingIdle(ctx context.Context, db *sql.DB, n int) {
	for i := 0; i < n && db.Stats().Idle > 0; i++ {
		c, err := db.Conn(ctx)
		if err != nil {
			return
		}
		defer c.Close()
		_ = c.PingContext(ctx) // the pool drops a connection that fails
	}
}

var _ sqldb.ConnectionLimiter = (*manager)(nil)

// ConnectionLimits implements sqldb.ConnectionLimiter. The server's connection for administrators is not part of
// max_connections, so none is reserved.
func (m *manager) ConnectionLimits(ctx context.Context) (*pb.ConnectionLimits, error) {
	limits := &pb.ConnectionLimits{Agent: uint32(m.sizes.total())}
	err := m.control.QueryRowContext(ctx, "SELECT CONCAT_WS(' ', @@hostname, @@port, @@datadir), @@max_connections").Scan(&limits.Server, &limits.MaxConnections)
	return limits, wrap("read max_connections", err)
}

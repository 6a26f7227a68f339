package postgres

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// The sizes of the control and settlers pools, unless Options.MaxConnections lowers them.
	controlConnections = 8
	settleConnections  = 8
	// lookConnections are the new connections of ListInstances to one host, which belong to no pool: see sqlbranch.Looks.
	lookConnections = 2

	// Every closeUnusedEvery, a pool closes the connections that were unused for maxUnused. That check reverses the order
	// in which the pool hands them out, so with a shorter period an idle agent would keep two alive in turn.
	maxUnused        = 8 * time.Second
	closeUnusedEvery = 10 * time.Second
	// testAfter is how long a control connection or a settler may be unused before the pool tests it with an extra
	// statement. It exceeds the time between the pings of an idle database, which are such a test already, and between the
	// calls of KeepWarm, so that a rare decision does not wait for a test either.
	testAfter = 5 * time.Second
)

// poolSizes holds the maximum size of each of a store's pools.
type poolSizes struct{ work, control, settlers int }

func (p poolSizes) total() int { return p.work + p.control + p.settlers + lookConnections }

// sizePools divides limit among the pools. A limit of 0 means none.
func sizePools(maxBranches, limit int) poolSizes {
	p := poolSizes{work: maxBranches, control: controlConnections, settlers: settleConnections}
	for limit > 0 && p.total() > limit {
		switch largest := max(p.work, p.control, p.settlers); largest {
		case p.work:
			p.work--
		case p.settlers:
			p.settlers--
		default: // last, because a call may hold one control connection and need another
			p.control--
		}
	}
	return p
}

// newPool returns a pool that opens at most size connections, and closes those that it does not need.
func (s *store) newPool(ctx context.Context, config *pgxpool.Config, size int) *pool {
	config = config.Copy()
	config.MaxConns = int32(size)
	s.limitAttempts(config)
	config.MaxConnIdleTime = maxUnused
	config.HealthCheckPeriod = closeUnusedEvery
	p, _ := pgxpool.NewWithConfig(ctx, config) // it fails only for a size below 1
	return wrapPool(p)
}

// limitAttempts limits the connection attempts of a pool in concurrency and duration. The pool lets an attempt continue
// after its caller has given up, and keeps the connection for the next caller.
func (s *store) limitAttempts(config *pgxpool.Config) {
	connecting := make(chan struct{}, sqlbranch.MaxConnecting)
	limitedByDSN := config.ConnConfig.ConnectTimeout != 0
	config.BeforeConnect = func(ctx context.Context, c *pgx.ConnConfig) error {
		select {
		case connecting <- struct{}{}:
		case <-ctx.Done():
			return ctx.Err()
		}
		loginEnded := s.logins.Begin()
		if err := s.beforeConnect(ctx, c); err != nil {
			loginEnded(err)
			<-connecting
			return err
		}

		start := time.Now()
		limit := s.connectTimeout.Get(sqlbranch.ConnectTimeout)
		if !limitedByDSN {
			c.ConnectTimeout = limit
		}
		c.Tracer = &tracer{connectEnded: func(err error) {
			if isCode(err, tooManyConnections) {
				err = nil
			}
			loginEnded(err)
			s.connectTimeout.Observe(min(time.Since(start), limit)) // the limit is for each host
			<-connecting
		}}
		return nil
	}

	setUp := config.AfterConnect
	config.AfterConnect = func(ctx context.Context, conn *pgx.Conn) error {
		ctx, cancel := context.WithTimeout(ctx, retry.MaxTimeout)
		defer cancel()
		if err := pgschema.ClaimSession(ctx, conn); err != nil {
			return err
		}
		return setUp(ctx, conn)
	}
}

// tracer is the pgx tracer of one connection of a pool.
type tracer struct {
	failures
	connectEnded func(error)
}

func (*tracer) TraceConnectStart(ctx context.Context, _ pgx.TraceConnectStartData) context.Context {
	return ctx
}

func (t *tracer) TraceConnectEnd(_ context.Context, data pgx.TraceConnectEndData) {
	t.connectEnded(data.Err)
}

var _ sqldb.LoginReporter = (*store)(nil)

// Logins implements sqldb.LoginReporter.
func (s *store) Logins() *sqldb.Logins { return &s.logins }

var _ sqldb.ConnectionLimiter = (*store)(nil)

// sqlConnections identifies the server by its start time, in microseconds, and its port.
const sqlConnections = `SELECT concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), current_setting('port')),
	current_setting('max_connections')::int,
	current_setting('superuser_reserved_connections')::int + coalesce(current_setting('reserved_connections', true)::int, 0)`

// ConnectionLimits implements sqldb.ConnectionLimiter.
func (s *store) ConnectionLimits(ctx context.Context) (*pb.ConnectionLimits, error) {
	limits := &pb.ConnectionLimits{Agent: uint32(s.sizes.total())}
	err := s.withControl(ctx, func(conn *pgx.Conn) error {
		return conn.QueryRow(ctx, sqlConnections).Scan(&limits.Server, &limits.MaxConnections, &limits.Reserved)
	})
	return limits, wrap("read max_connections", err)
}

package postgres

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// The sizes of the pools control and settlers, unless Options.MaxConnections lowers them.
	controlConnections = 8
	settleConnections  = 8
	// lookConnections is the new connection of ListInstances, which belongs to no pool.
	lookConnections = 1

	// Every closeUnusedEvery, a pool closes the connections that were unused for maxUnused. That check reverses the order
	// in which the pool hands them out, so with a shorter period an idle agent would keep two alive in turn.
	maxUnused        = 8 * time.Second
	closeUnusedEvery = 10 * time.Second
	// testControlAfter is how long a control connection may be unused before the pool tests it with an extra statement.
	// It exceeds the time between the pings of an idle database, which are such a test already.
	testControlAfter = 5 * time.Second
)

// poolSizes are the most connections of each pool of a store.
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
func (s *store) newPool(ctx context.Context, config *pgxpool.Config, size int) *pgxpool.Pool {
	config = config.Copy()
	config.MaxConns, config.BeforeConnect = int32(size), s.beforeConnect
	config.MaxConnIdleTime, config.HealthCheckPeriod = maxUnused, closeUnusedEvery
	p, _ := pgxpool.NewWithConfig(ctx, config) // it fails only for a size below 1
	return p
}

var _ sqldb.ConnectionLimiter = (*store)(nil)

// sqlConnections identifies the server by its start, in microseconds, and its port.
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

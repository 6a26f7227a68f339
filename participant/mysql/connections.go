package mysql

import (
	"context"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	controlConnections = 16 // for the journal and for settling detached branches, unless Options.MaxConnections lowers it
	pollConnections    = 1  // see manager.Poll
	lookConnections    = 1  // the new connection of ListInstances, which belongs to no pool
	keptPerBranch      = 2  // most sessions of prepared branches, as a multiple of MaxBranches; see sessions
	reserve            = 8  // connections left for operators
)

// poolSizes says how many connections a manager may open.
type poolSizes struct {
	maxBranches int // that execute at once
	control     int
}

// branches returns the size of the pool for branches.
func (p poolSizes) branches() int { return (1 + keptPerBranch) * p.maxBranches }

func (p poolSizes) total() int { return p.branches() + p.control + pollConnections + lookConnections }

// sizePools divides limit among the pools. A limit of 0 means none.
func sizePools(maxBranches, limit int) poolSizes {
	p := poolSizes{maxBranches: maxBranches, control: controlConnections}
	for limit > 0 && p.total() > limit {
		if p.maxBranches > 1 && p.branches() >= p.control {
			p.maxBranches--
		} else {
			p.control--
		}
	}
	return p
}

var _ sqldb.ConnectionLimiter = (*manager)(nil)

// ConnectionLimits implements sqldb.ConnectionLimiter. The server's connection for administrators is not part of
// max_connections, so none is reserved.
func (m *manager) ConnectionLimits(ctx context.Context) (*pb.ConnectionLimits, error) {
	limits := &pb.ConnectionLimits{Agent: uint32(m.sizes.total())}
	err := m.control.QueryRowContext(ctx, "SELECT CONCAT_WS(' ', @@hostname, @@port, @@datadir), @@max_connections").Scan(&limits.Server, &limits.MaxConnections)
	return limits, wrap("read max_connections", err)
}

// Package agent runs a participant: its listeners, credentials, metrics and registration. It is not public: its API may
// change in any release.
//
// Services call participant.Serve, which calls Serve. The concordat program and the tests in test/ import this package
// for the settings and the parts that services do not get. A node runs agents inside its own process with a Host.
package agent

import (
	"context"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

// The parts of the internal packages that the program and the tests use.
type (
	Config              = server.Config
	Server              = server.Server
	Database            = sqldb.Database
	ApplicationDatabase = sqldb.ApplicationDatabase
	FailoverDatabase    = sqldb.FailoverDatabase
	Admission           = sqldb.Admission
	ApplicationDecision = sqldb.ApplicationDecision
	Marker              = sqldb.Marker
	PollResult          = sqldb.PollResult
	OutageLog           = server.OutageLog
)

// See the packages that define them.
var (
	DefaultConfig = server.DefaultConfig
	Open          = server.Open
	Kept          = sqldb.Kept
	ErrAdmission  = sqldb.ErrAdmission
	ErrStamp      = sqldb.ErrStamp
)

// See package sqldb.
const (
	MinPostgresConnections = sqldb.MinPostgresConnections
	MinMySQLConnections    = sqldb.MinMySQLConnections
)

// openTimeout is the initial timeout for opening a database.
const openTimeout = 30 * time.Second

// OpenTimeout is an adaptive timeout for opening one database. The zero value is ready to use.
type OpenTimeout struct{ timeout retry.Timeout }

// Try calls open. If it times out, or any of its steps does, the timeout is doubled for the next try.
func (o *OpenTimeout) Try(ctx context.Context, open func(context.Context) (Store, error)) (Store, error) {
	limit := o.timeout.Get(openTimeout)
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	store, err := open(ctx)
	if err != nil && (ctx.Err() != nil || errors.Is(err, context.DeadlineExceeded)) {
		o.timeout.Observe(limit)
	}
	return store, err
}

// Simulation has the settings of a KV store that only test/sim needs.
type Simulation struct {
	Sync          func(sync func() error) error // wraps the write and sync of each batch
	MemTableBytes uint64
}

// SimulationKey is the key of the Simulation in the context of kv.Open.
type SimulationKey struct{}

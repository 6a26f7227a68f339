package hold

import (
	"context"
	"fmt"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A hold occupies a database connection between calls, adds a savepoint for every call, and adds a token (its ticket)
// to the run's headers. The limits in this file bound all three.

const (
	maxSteps        = 256 // calls per hold
	maxTickets      = 32  // services with a hold, per run
	defaultMaxHolds = 8   // held branches in a pool of unlimited size
)

func tooManyTickets() *wire.Failure {
	return wire.RollbackOnly("transaction-too-large", fmt.Sprintf("more than %d services would hold work for this transaction; split it", maxTickets), nil)
}

func tooManySteps() *wire.Failure {
	return wire.RollbackOnly("transaction-too-large", fmt.Sprintf("a transaction can call one service at most %d times; do more in each call", maxSteps), nil)
}

// acquireSlot waits until the pool has fewer than limit held branches, and returns a function that frees the slot. A
// negative limit selects the default, which reserves a quarter of the connections for requests without a hold.
func acquireSlot(ctx context.Context, p *branch.Pool, limit int) (free func(), err error) {
	if limit < 0 {
		limit = defaultMaxHolds
		if size := p.Size(); size > 0 {
			limit = size * 3 / 4
		}
	}
	if limit == 0 {
		return nil, wire.RollbackOnly("holds-not-supported", "this service cannot hold transactions open, because its pool has only one "+
			"connection; raise the size of the pool with SetMaxOpenConns or pool_max_conns", nil)
	}

	slots := p.HoldSlots(limit) // a semaphore with one element per held branch
	select {
	case slots <- struct{}{}:
		return func() { <-slots }, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("the pool was at its max holds limit (%d); raise ServiceConfig.MaxHolds or the pool's size: %w", limit, ctx.Err())
	}
}

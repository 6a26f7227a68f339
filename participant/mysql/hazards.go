package mysql

import (
	"context"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

var _ sqldb.HazardFinder = (*manager)(nil)

// FindHazards implements sqldb.HazardFinder.
func (m *manager) FindHazards(ctx context.Context) (string, error) {
	found, err := m.watch.Look(ctx, m.server.Server, m.control)
	return found.Summarize(), err
}

package postgres

import (
	"context"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

var _ sqldb.HazardFinder = (*store)(nil)

// FindHazards implements sqldb.HazardFinder. It also keeps the database's list of settings up to date.
func (s *store) FindHazards(ctx context.Context) (string, error) {
	found, err := s.watch.Look(ctx, s.withControl)
	return found.Summarize(), err
}

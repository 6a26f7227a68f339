package mysql

import (
	"context"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
)

var _ sqldb.SupportChecker = (*manager)(nil)

// CheckSupport implements sqldb.SupportChecker. Only MariaDB can become unsupported.
func (m *manager) CheckSupport(ctx context.Context) (problem string, _ error) {
	if !m.server.MariaDB {
		return "", nil
	}

	var support myschema.Support
	if err := m.control.QueryRowContext(ctx, "SELECT "+myschema.SQLSupport).Scan(support.Columns()...); err != nil {
		return "", wrap("check the server's version", err)
	}
	return support.Problem(), nil
}

// readForNewBranch combines read and CheckSupport in one round trip.
func (m *manager) readForNewBranch(ctx context.Context, id string) (s snapshot, problem string, err error) {
	if !m.server.MariaDB {
		s, err = m.readWith(ctx, id, nil, "")
		return s, "", err
	}

	var support myschema.Support
	s, err = m.readWith(ctx, id, nil, ", "+myschema.SQLSupport, support.Columns()...)
	return s, support.Problem(), err
}

package branch

import (
	"context"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// In a multi-tenant application, a pool's hooks may select a schema or role from the context each time a connection is
// acquired. A branch acquires only one connection, so all its statements run as the first tenant.

// CheckTenant fails the run if ctx names a different tenant than the one for which the connection was set up. Rerunning
// the pool's hooks is not an option: they expect a connection with no open transaction, and may reset or replace it.
func (b *Branch) CheckTenant(ctx context.Context) error {
	if b.Pool.tenant(ctx) == b.tenant {
		return nil
	}
	return b.scope.Failures.Fail(wire.RollbackOnly("tenant-changed", "the context's tenant (concordat.TenantFrom) has changed since "+
		"this transaction acquired its connection; use one tenant in all statements and calls, or set the tenant "+
		"with SET LOCAL", nil))
}

func (p *Pool) tenant(ctx context.Context) string {
	if p.TenantFrom == nil {
		return ""
	}
	return p.TenantFrom(ctx)
}

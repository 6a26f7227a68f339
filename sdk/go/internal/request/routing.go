package request

import "context"

// checkTenant fails the run if the pool would have set up a connection for another tenant in ctx. The pool's hooks
// cannot run again instead: they expect a connection without a transaction, and may reset or replace it.
func (b *Branch) checkTenant(ctx context.Context) error {
	if b.pool.tenant(ctx) == b.tenant {
		return nil
	}
	return b.r.Fail(RollbackOnly("the tenant of the context (concordat.TenantFrom) has changed since this transaction took its one connection; "+
		"use one tenant in all statements and calls, or set the tenant with SET LOCAL", nil))
}

func (p *Pool) tenant(ctx context.Context) string {
	if p.TenantFrom == nil {
		return ""
	}
	return p.TenantFrom(ctx)
}

// withValues ends with one context, and has the values of another.
type withValues struct {
	context.Context
	values context.Context
}

func (c withValues) Value(key any) any { return context.WithoutCancel(c.values).Value(key) }

// routing returns the context that the pool would have seen for this handle.
func (h *Handle) routing(ctx context.Context) context.Context {
	if h.AcquiredWith == nil {
		return ctx
	}
	return withValues{ctx, h.AcquiredWith}
}

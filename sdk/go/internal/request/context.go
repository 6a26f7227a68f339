package request

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// key has one of three values in a context: a *Request, outside{} or an *ordinary. Each hides those further out.
type key struct{}

// outside marks work that the application keeps out of any run.
type outside struct{}

// ordinary marks an incoming request without a transaction.
type ordinary struct {
	runs atomic.Int32 // that its handler has begun, and that are in progress
}

// From returns the request of ctx, or nil.
func From(ctx context.Context) *Request {
	r, _ := ctx.Value(key{}).(*Request)
	return r
}

// Outside returns a context whose work takes no part in any run.
func Outside(ctx context.Context) context.Context { return context.WithValue(ctx, key{}, outside{}) }

// IsOutside reports whether ctx comes from Outside.
func IsOutside(ctx context.Context) bool { return ctx.Value(key{}) == outside{} }

// Ordinary returns the context for an incoming request without a transaction.
func Ordinary(ctx context.Context) context.Context { return context.WithValue(ctx, key{}, &ordinary{}) }

// InTransaction reports whether ctx belongs to a run that has not ended.
func InTransaction(ctx context.Context) bool {
	r := From(ctx)
	return r != nil && r.Active()
}

// ForPool returns the request of ctx for a statement on p. It returns nil for work outside a run, and an error if the pool refuses that.
func ForPool(ctx context.Context, p *branch.Pool) (*Request, error) {
	if r := From(ctx); r != nil || IsOutside(ctx) {
		return r, nil
	}

	handler, inRequest := ctx.Value(key{}).(*ordinary)
	switch {
	case inRequest && handler.runs.Load() == 0:
		return nil, nil
	case p.Lenient:
		err := CheckLostContext(ctx)
		if err == nil {
			logUnmarkedContext()
		}
		return nil, err
	case inRequest: // the transaction's function has probably captured the wrong context
		return nil, fmt.Errorf("%w: the pool is strict, and the handler has begun a transaction; "+
			"pass the context that the transaction's function receives. %s", wire.ErrNoTransaction, wire.JobAdvice)
	}
	return nil, fmt.Errorf("%w: the pool is strict, and this context is neither that of a request behind the middleware nor that of a transaction; "+
		"pass that context (with gin: c.Request.Context()). %s. "+
		"To find all such places in existing code, wrap the pool with the option concordat.Lenient(), which logs them and lets them commit alone", wire.ErrNoTransaction, wire.JobAdvice)
}

// RefuseRun checks a statement of a database transaction that was begun outside a run: it must not belong to one.
func RefuseRun(ctx context.Context) error {
	if r := From(ctx); r != nil {
		return r.Failures.Fail(wire.RollbackOnly("a database transaction or connection was opened without the request's context, and would commit alone; pass the context to BeginTx or Acquire", nil))
	}
	return nil
}

package request

import (
	"context"
	"net/http"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// The library finds a statement's transaction through its context. If the application passes context.Background() by
// mistake, the statement could commit immediately and survive a rollback of the transaction. To catch this, the library
// also marks the contexts that legitimately have no transaction. A strict pool, which is the default, rejects any
// unmarked context. A lenient pool rejects it only if the goroutine is known to be in a run, and otherwise logs it.

// key is the context key for the transaction state. Its value is a *Request, outside{} or an *ordinary, and the
// innermost value wins.
type key struct{}

// outside marks work that the application keeps out of any run.
type outside struct {
	enclosed bool // whether the context derives from that of a run
}

// ordinary marks an incoming request without a transaction. Its handler may use wrapped pools with the request's
// context, except while the handler is inside Client.Transaction. At that point, a statement with the request's context
// was almost certainly meant to use the transaction's context.
type ordinary struct {
	runs atomic.Int32 // the number of runs that the handler currently has in progress

	safeMethod bool
	mayWait    bool
	waits      localtx.OrdinaryWaits
}

// From returns the request in ctx, or nil.
func From(ctx context.Context) *Request {
	r, _ := ctx.Value(key{}).(*Request)
	return r
}

// Outside returns a context whose work is not part of any run.
func Outside(ctx context.Context) context.Context {
	return context.WithValue(ctx, key{}, outside{enclosed: derivesFromRun(ctx)})
}

// IsOutside reports whether ctx comes from Outside.
func IsOutside(ctx context.Context) bool {
	_, ok := ctx.Value(key{}).(outside)
	return ok
}

func derivesFromRun(ctx context.Context) bool {
	return From(ctx) != nil || ctx.Value(key{}) == outside{enclosed: true}
}

// ordinaryContext returns the context for an incoming request without a transaction.
func ordinaryContext(ctx context.Context, method string, route Route) context.Context {
	safe := isSafeMethod(method)
	return context.WithValue(ctx, key{}, &ordinary{safeMethod: safe, mayWait: !safe && !route.NoReadWaits})
}

func isSafeMethod(method string) bool { return method == http.MethodGet || method == http.MethodHead }

// OrdinaryWaits returns nil unless ctx belongs to an ordinary request whose reads may wait.
func OrdinaryWaits(ctx context.Context) *localtx.OrdinaryWaits {
	if handler, ok := ctx.Value(key{}).(*ordinary); ok && handler.mayWait {
		return &handler.waits
	}
	return nil
}

// InTransaction reports whether ctx belongs to a run that has not ended.
func InTransaction(ctx context.Context) bool {
	r := From(ctx)
	return r != nil && r.Active()
}

// ForPool returns the request that a statement on p belongs to. Outside a run, it returns nil. It returns an error if
// the statement appears to have lost its context and the pool rejects such statements.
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
		return nil, wire.Errorf("context-lost", "%w: the pool is strict, and the handler has begun a transaction; pass the context that the "+
			"transaction function receives. %s", wire.ErrNoTransaction, wire.JobAdvice)
	}
	return nil, surveyed(wire.Errorf("context-lost", "%w: the pool is strict, and this context belongs neither to a request that passed through the middleware nor to a "+
		"transaction; pass the context of the request or transaction (with gin: c.Request.Context()). %s. To find all such places in existing code, wrap "+
		"the pool with the option concordat.Lenient(), which logs them and lets them commit independently", wire.ErrNoTransaction, wire.JobAdvice))
}

// RefuseRun fails the run in ctx, if there is one. Call it for statements on a connection or transaction that was
// opened outside a run, because they would commit on their own.
func RefuseRun(ctx context.Context) error {
	if r := From(ctx); r != nil {
		return r.Failures.Fail(wire.RollbackOnly("context-lost", "a database transaction or connection was opened without the request's context, and would commit outside the transaction; pass the context to BeginTx or Acquire", nil))
	}
	return nil
}

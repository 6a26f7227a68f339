package request

import (
	"context"
	"errors"
	"sync/atomic"
	"time"
)

// ErrNoTransaction means that work needs a run, and its context has none or one that has ended.
var ErrNoTransaction = errors.New("concordat: no transaction")

// key has one of three values in a context: a *Request, local{} or an *ordinary. Each hides those further out.
type key struct{}

// local marks work that the application keeps out of any run.
type local struct{}

// ordinary marks an incoming request without a transaction.
type ordinary struct {
	runs atomic.Int32 // that its handler has begun, and that are in progress
}

// From returns the request of ctx, or nil.
func From(ctx context.Context) *Request {
	r, _ := ctx.Value(key{}).(*Request)
	return r
}

// Local returns a context whose work takes no part in any run.
func Local(ctx context.Context) context.Context { return context.WithValue(ctx, key{}, local{}) }

// IsLocal reports whether ctx comes from Local.
func IsLocal(ctx context.Context) bool { return ctx.Value(key{}) == local{} }

// Ordinary returns the context for an incoming request without a transaction.
func Ordinary(ctx context.Context) context.Context { return context.WithValue(ctx, key{}, &ordinary{}) }

// Sleep waits for d, and returns false if ctx ends first.
func Sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()

	select {
	case <-timer.C:
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}

// Package contexts provides a few context helpers that the standard library lacks.
package contexts

import (
	"context"
	"time"
)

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

// WithValues returns a context that takes its deadline and cancellation from ctx, and its values from values.
func WithValues(ctx, values context.Context) context.Context { return withValues{ctx, values} }

type withValues struct {
	context.Context
	values context.Context
}

// Value looks up key in c.values.
//
// The standard library also calls Value, with a private key, to find out whether and why a context was canceled.
// WithoutCancel blocks that one lookup. Otherwise, context.Cause(c) could return the cancellation cause of c.values,
// which is only meant to supply values.
func (c withValues) Value(key any) any { return context.WithoutCancel(c.values).Value(key) }

// WithDefaultTimeout gives ctx a deadline if it has none.
func WithDefaultTimeout(ctx context.Context, d time.Duration) (context.Context, func()) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, d)
}

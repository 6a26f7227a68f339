package wire

import (
	"context"
	"net/http"
)

// A Tracer records spans and propagates them in headers. See concordat.Tracer for the methods.
type Tracer interface {
	Start(ctx context.Context, name string, incoming http.Header) (_ context.Context, end func(attributes map[string]any, failed bool))
	Inject(ctx context.Context, outgoing http.Header)
}

type noTracer struct{}

func (noTracer) Start(ctx context.Context, _ string, _ http.Header) (context.Context, func(map[string]any, bool)) {
	return ctx, func(map[string]any, bool) {}
}

func (noTracer) Inject(context.Context, http.Header) {}

// OrNoTracer returns t, or a no-op tracer if t is nil.
func OrNoTracer(t Tracer) Tracer {
	if t == nil {
		return noTracer{}
	}
	return t
}

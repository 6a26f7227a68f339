package concordat

import (
	"context"
	"net/http"
)

// A Tracer connects the library to distributed tracing. The module concordatotel has one for OpenTelemetry.
// It must be safe for concurrent use.
type Tracer interface {
	// Start begins a span, and returns a context in which it is current. Its parent is the current span of ctx, or else the
	// one in the headers of the incoming request, which are nil in a caller. The attributes are strings and ints.
	Start(ctx context.Context, name string, incoming http.Header) (_ context.Context, end func(attributes map[string]any, failed bool))
	// Inject adds the current span of ctx to the headers of an outgoing request, unless they have one.
	Inject(ctx context.Context, outgoing http.Header)
}

type noTracer struct{}

func (noTracer) Start(ctx context.Context, _ string, _ http.Header) (context.Context, func(map[string]any, bool)) {
	return ctx, func(map[string]any, bool) {}
}

func (noTracer) Inject(context.Context, http.Header) {}

func orNoTracer(t Tracer) Tracer {
	if t == nil {
		return noTracer{}
	}
	return t
}

// attributes returns those of the transaction's span.
func (t *transaction) attributes() map[string]any {
	attributes := map[string]any{"concordat.name": t.shortName(), "concordat.id": t.id, "concordat.retries": t.retries}
	if t.lastFailure.Failure != "" {
		attributes["concordat.failure"] = t.lastFailure.Failure
	}
	return attributes
}

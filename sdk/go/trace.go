package concordat

import (
	"context"
	"net/http"
)

// A Tracer connects the library to distributed tracing. Implementations must be safe for concurrent use. The
// concordatotel module provides one for OpenTelemetry.
type Tracer interface {
	// Start begins a span and returns a context that contains it. The parent is the span in ctx or, if there is none,
	// the span in the incoming headers, which are nil in a caller. Attribute values are strings or ints.
	Start(ctx context.Context, name string, incoming http.Header) (_ context.Context, end func(attributes map[string]any, failed bool))
	// Inject adds the span in ctx to an outgoing request's headers, unless they already contain one.
	Inject(ctx context.Context, outgoing http.Header)
}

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

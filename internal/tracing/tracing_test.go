package tracing

import (
	"io"
	"net/http"
	"testing"
)

// test/e2e checks the spans of a real cluster.
func TestOffAllocatesNothing(t *testing.T) {
	header := http.Header{"Traceparent": {"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}}
	allocations := testing.AllocsPerRun(100, func() {
		ctx, span := Start(Extract(Incoming(t.Context()), header.Values), "submit", "id")
		span.Set("outcome", "COMMIT")
		FromContext(Outgoing(ctx)).Child("prepare", "id").End(nil)
		span.End(io.EOF)
	})
	if allocations != 0 {
		t.Errorf("%v allocations, want 0", allocations)
	}
}

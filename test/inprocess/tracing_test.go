package inprocess

import (
	"slices"
	"testing"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/concordat-tx/concordat/internal/tracing"
)

// Application branches are decided by their Begin and settled in batches, and still have the spans of all others.
func TestSpansOfApplicationBranches(t *testing.T) { // not parallel: tracing.Enable affects the whole process
	inVirtualTime(t, func(t *testing.T) {
		spans := tracetest.NewSpanRecorder()
		tracing.Enable(trace.NewTracerProvider(trace.WithSpanProcessor(spans)))
		defer tracing.Enable(nil)
		env := newApplicationEnv(t, options{})
		env.mustCommit(env.begin("traced", "bank", "shop").request())
		for _, want := range []struct{ name, key, value string }{
			{"submit", "outcome", "COMMIT"}, {"decision", "id", "traced"}, {"commit", "participant", "bank"}, {"commit", "participant", "shop"},
		} {
			env.waitUntil("a span "+want.name+" has "+want.value, func() bool {
				return slices.ContainsFunc(spans.Ended(), func(s trace.ReadOnlySpan) bool {
					return s.Name() == "concordat."+want.name && slices.Contains(s.Attributes(), attribute.String("concordat."+want.key, want.value))
				})
			})
		}
	})
}

// Package concordatotel traces Concordat transactions with OpenTelemetry. A single trace covers the caller, its
// services, and the cluster's nodes and agents.
//
//	tracer := concordatotel.Tracer(otel.GetTracerProvider())
//	client, err := concordat.NewClient(concordat.Config{Tracer: tracer})
//	service, err := concordat.NewService(concordat.ServiceConfig{Name: "orders", Routes: routes, Tracer: tracer})
//
// A caller records a concordat.transaction span, which covers all retries. A service records a concordat.request span.
package concordatotel

import (
	"context"
	"net/http"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// Tracer returns a tracer that records spans with provider. It propagates them in the W3C traceparent header, which the
// nodes and all Concordat libraries understand.
func Tracer(provider trace.TracerProvider) concordat.Tracer {
	return tracer{provider.Tracer("github.com/concordat-tx/concordat/sdk/go")}
}

type tracer struct{ otel trace.Tracer }

func (t tracer) Start(ctx context.Context, name string, incoming http.Header) (context.Context, func(map[string]any, bool)) {
	kind := trace.SpanKindInternal

	// Continue the caller's trace from the request headers, unless the application's own instrumentation has already
	// started a server span.
	if instrumented := trace.SpanContextFromContext(ctx).IsValid(); incoming != nil && !instrumented {
		ctx = propagation.TraceContext{}.Extract(ctx, propagation.HeaderCarrier(incoming))
		kind = trace.SpanKindServer
	}
	ctx, span := t.otel.Start(ctx, name, trace.WithSpanKind(kind))

	return ctx, func(attributes map[string]any, failed bool) {
		for key, value := range attributes {
			switch value := value.(type) {
			case string:
				span.SetAttributes(attribute.String(key, value))
			case int:
				span.SetAttributes(attribute.Int(key, value))
			}
		}
		if failed {
			span.SetStatus(codes.Error, "") // omit the error text, which may contain personal data
		}
		span.End()
	}
}

func (tracer) Inject(ctx context.Context, outgoing http.Header) {
	if outgoing.Get("Traceparent") == "" {
		propagation.TraceContext{}.Inject(ctx, propagation.HeaderCarrier(outgoing))
	}
}

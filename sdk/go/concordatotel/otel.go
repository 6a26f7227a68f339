// Package concordatotel traces the transactions of package concordat with OpenTelemetry. One trace then runs from the
// caller through its services to the nodes and agents of the cluster.
//
//	tracer := concordatotel.Tracer(otel.GetTracerProvider())
//	client, err := concordat.NewClient(concordat.Config{Tracer: tracer})
//	service, err := concordat.NewService(concordat.ServiceConfig{Name: "orders", Routes: routes, Tracer: tracer})
//
// A caller records the span concordat.transaction, which covers all retries, and a service records concordat.request.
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

// Tracer returns a tracer that records spans with provider. It passes them on in the W3C header traceparent, which the
// nodes and the libraries of all languages read.
func Tracer(provider trace.TracerProvider) concordat.Tracer {
	return tracer{provider.Tracer("github.com/concordat-tx/concordat/sdk/go")}
}

type tracer struct{ otel trace.Tracer }

func (t tracer) Start(ctx context.Context, name string, incoming http.Header) (context.Context, func(map[string]any, bool)) {
	kind := trace.SpanKindInternal
	if instrumented := trace.SpanContextFromContext(ctx).IsValid(); incoming != nil && !instrumented {
		ctx, kind = propagation.TraceContext{}.Extract(ctx, propagation.HeaderCarrier(incoming)), trace.SpanKindServer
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
			span.SetStatus(codes.Error, "") // the error's text may have personal data
		}
		span.End()
	}
}

func (tracer) Inject(ctx context.Context, outgoing http.Header) {
	if outgoing.Get("Traceparent") == "" {
		propagation.TraceContext{}.Inject(ctx, propagation.HeaderCarrier(outgoing))
	}
}

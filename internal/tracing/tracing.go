// Package tracing records OpenTelemetry spans.
//
// It is off until Enable is called; until then, its functions load one pointer and allocate nothing. It imports only
// the OpenTelemetry API: the program chooses the SDK and the exporter. docs/operate/monitoring.md lists the spans.
package tracing

import (
	"context"
	"sync/atomic"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/metadata"
)

var tracer atomic.Pointer[trace.Tracer] // nil while tracing is off

// Enable makes this process record spans. A nil provider disables tracing.
func Enable(provider trace.TracerProvider) {
	if provider == nil {
		tracer.Store(nil)
		return
	}
	tracer.Store(new(provider.Tracer("github.com/concordat-tx/concordat")))
}

// Span is one step of a transaction. The zero value records nothing.
type Span struct{ span trace.Span }

// Start starts the span concordat.NAME for the transaction id, as a child of the span in ctx.
func Start(ctx context.Context, name, id string) (context.Context, Span) {
	t := tracer.Load()
	if t == nil {
		return ctx, Span{}
	}
	ctx, span := (*t).Start(ctx, "concordat."+name, trace.WithAttributes(attribute.String("concordat.id", id)))
	return ctx, Span{span}
}

// FromContext returns the span in ctx, as a parent for work that outlives ctx.
func FromContext(ctx context.Context) Span {
	if tracer.Load() == nil {
		return Span{}
	}
	return Span{trace.SpanFromContext(ctx)}
}

// Child is like Start, but uses s as the parent. A child of the zero Span begins a new trace.
func (s Span) Child(name, id string) Span {
	ctx := context.Background()
	if s.span != nil {
		ctx = trace.ContextWithSpan(ctx, s.span)
	}
	_, child := Start(ctx, name, id)
	return child
}

// Traceparent returns the W3C header that propagates s to another process, or "" if s is not recorded.
func (s Span) Traceparent() string {
	if !s.Recording() {
		return ""
	}
	carrier := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(trace.ContextWithSpan(context.Background(), s.span), carrier)
	return carrier["traceparent"]
}

// Continue starts a child of a remote span, given that span's Traceparent. If traceparent is empty, it records nothing.
func Continue(traceparent, name, id string) Span {
	if traceparent == "" || tracer.Load() == nil {
		return Span{}
	}
	ctx := propagation.TraceContext{}.Extract(context.Background(), propagation.MapCarrier{"traceparent": traceparent})
	_, span := Start(ctx, name, id)
	return span
}

// Recording reports whether Set has an effect.
func (s Span) Recording() bool { return s.span != nil && s.span.IsRecording() }

// Set sets the attribute concordat.KEY.
func (s Span) Set(key, value string) {
	if s.span != nil {
		s.span.SetAttributes(attribute.String("concordat."+key, value))
	}
}

// End ends the span, with the status Error if err is not nil.
func (s Span) End(err error) {
	if s.span == nil {
		return
	}
	if err != nil {
		s.span.SetStatus(codes.Error, err.Error())
	}
	s.span.End()
}

// Extract reads a request's W3C Trace Context headers, and returns ctx with the remote parent span.
func Extract(ctx context.Context, header func(name string) []string) context.Context {
	if tracer.Load() == nil {
		return ctx
	}
	carrier := propagation.MapCarrier{}
	for _, name := range (propagation.TraceContext{}).Fields() {
		if values := header(name); len(values) > 0 {
			carrier[name] = values[len(values)-1]
		}
	}
	return propagation.TraceContext{}.Extract(ctx, carrier)
}

// Incoming is like Extract, but reads the metadata of an incoming gRPC call.
func Incoming(ctx context.Context) context.Context {
	return Extract(ctx, func(name string) []string { return metadata.ValueFromIncomingContext(ctx, name) })
}

// Outgoing returns a context that propagates the span in ctx to outgoing gRPC calls.
func Outgoing(ctx context.Context) context.Context {
	if tracer.Load() == nil {
		return ctx
	}
	carrier := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, carrier)
	for name, value := range carrier {
		ctx = metadata.AppendToOutgoingContext(ctx, name, value)
	}
	return ctx
}

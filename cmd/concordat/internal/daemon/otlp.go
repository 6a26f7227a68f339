package daemon

import (
	"context"
	"net/url"
	"time"

	"github.com/hashicorp/go-hclog"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	otelresource "go.opentelemetry.io/otel/sdk/resource"
	"go.opentelemetry.io/otel/sdk/trace"

	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/rpc"
)

// spanFlushTimeout is how long an unreachable collector can delay a shutdown.
const spanFlushTimeout = 2 * time.Second

// CheckOTLP returns an error unless endpoint is valid for ExportSpans.
func CheckOTLP(endpoint string) error {
	if u, err := url.Parse(endpoint); endpoint != "" && (err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https") {
		return rpc.FieldErrorf("--otlp-endpoint", "a URL such as http://localhost:4318", "something else") // it may contain a password
	}
	return nil
}

// ExportSpans enables tracing and sends the spans to the path v1/traces below endpoint, until stop is called. It does
// nothing if endpoint is empty. If the collector is slow, spans are dropped; transactions never wait for it.
func ExportSpans(ctx context.Context, endpoint, instance string, log hclog.Logger) (stop func(), err error) {
	if endpoint == "" {
		return func() {}, nil
	}
	if endpoint, err = url.JoinPath(endpoint, "v1/traces"); err != nil {
		return nil, err
	}
	process, err := otelresource.New(ctx, otelresource.WithAttributes(attribute.String("service.name", "concordat"), attribute.String("service.instance.id", instance)), otelresource.WithFromEnv())
	if err != nil {
		return nil, err
	}
	exporter, err := otlptracehttp.New(ctx, otlptracehttp.WithEndpointURL(endpoint))
	if err != nil {
		return nil, err
	}
	otel.SetErrorHandler(otel.ErrorHandlerFunc(func(err error) { log.Warn("cannot export spans", "error", err) }))
	provider := trace.NewTracerProvider(trace.WithBatcher(exporter), trace.WithResource(process))
	tracing.Enable(provider)
	return func() {
		ctx, cancel := context.WithTimeout(context.Background(), spanFlushTimeout)
		defer cancel()
		if err := provider.Shutdown(ctx); err != nil {
			otel.Handle(err)
		}
	}, nil
}

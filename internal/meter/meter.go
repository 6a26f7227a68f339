// Package meter provides the Prometheus collectors of every Concordat process.
package meter

import (
	"context"
	"runtime"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// Calls is a prometheus.Collector that counts a gRPC server's completed calls by method and code. Its cardinality
// is bounded because only registered methods reach an interceptor.
type Calls struct{ *prometheus.CounterVec }

// NewCalls returns an empty Calls.
func NewCalls() *Calls {
	return &Calls{CounterVec: prometheus.NewCounterVec(prometheus.CounterOpts{
		Namespace: "concordat", Name: "grpc_calls_total",
		Help: "Number of unary gRPC calls handled by this process, by method and status code.",
	}, []string{"method", "code"})}
}

// Unary is a grpc.UnaryServerInterceptor that counts each call.
func (c *Calls) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	resp, err := next(ctx, req)
	code := codes.OK
	if err != nil {
		code = rpc.FromError(err).Reason.Code()
	}
	c.WithLabelValues(info.FullMethod, code.String()).Inc()
	return resp, err
}

// Process returns the collectors for build information, the Go runtime and the operating system process.
func Process(version string) []prometheus.Collector {
	build := prometheus.NewGauge(prometheus.GaugeOpts{
		Namespace: "concordat", Name: "build_info",
		Help:        "Always 1. The labels give the Concordat version and the Go version it was built with.",
		ConstLabels: prometheus.Labels{"version": version, "go": runtime.Version()},
	})
	build.Set(1)
	evictions := prometheus.NewCounterFunc(prometheus.CounterOpts{
		Namespace: "concordat", Name: "evictions_total",
		Help: "Number of connections and partially received requests dropped to make room for new ones when a " +
			"resource limit was reached.",
	}, func() float64 { return float64(limit.Evictions.Load()) })
	return []prometheus.Collector{
		build, evictions, collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
	}
}

// Credentials returns the collectors for a server's credentials, or none if c is nil.
func Credentials(c *auth.Credentials) []prometheus.Collector {
	if c == nil {
		return nil
	}
	return []prometheus.Collector{
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "concordat_certificate_remaining_seconds",
			Help: "Time until this process's TLS certificate or its CA certificate expires, whichever comes first.",
		}, func() float64 { return time.Until(c.Expires()).Seconds() }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "concordat_certificate_reload_failed",
			Help: "1 if the last attempt to reload the TLS credentials file failed, otherwise 0.",
		}, func() float64 {
			if c.ReloadError() != nil {
				return 1
			}
			return 0
		}),
	}
}

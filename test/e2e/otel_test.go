package e2e

import (
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// OpenTelemetry's variables decide where spans go. A node and an agent commit whatever they contain.
func TestOpenTelemetryVariables(t *testing.T) {
	t.Parallel()
	const (
		standard = "OTEL_EXPORTER_OTLP_ENDPOINT=http://HOST "
		own      = "CONCORDAT_OTLP_ENDPOINT=http://HOST "
	)
	for name, c := range map[string]struct {
		env     string
		request string // its path and its headers Authorization and Team; empty if no spans are sent
		logged  string
	}{
		"base URL":          {env: standard + "OTEL_SDK_DISABLED=false OTEL_TRACES_EXPORTER=console,otlp", request: "/v1/traces"},
		"URL for traces":    {env: standard + "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=http://HOST/spans", request: "/spans"},
		"own setting first": {env: own + "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=HOST OTEL_EXPORTER_OTLP_PROTOCOL=grpc OTEL_TRACES_EXPORTER=zipkin", request: "/v1/traces"},
		"password": {
			env:     "CONCORDAT_OTLP_ENDPOINT=http://ann:hunter2@HOST OTEL_EXPORTER_OTLP_HEADERS=team=pay%20roll",
			request: "/v1/traces Basic YW5uOmh1bnRlcjI= pay roll",
		},
		"query":          {env: "CONCORDAT_OTLP_ENDPOINT=http://HOST?token=hunter2", request: "/v1/traces", logged: "OTEL_EXPORTER_OTLP_HEADERS"},
		"disabled":       {env: own + "OTEL_SDK_DISABLED=TRUE", logged: "OTEL_SDK_DISABLED"},
		"no exporter":    {env: own + "OTEL_TRACES_EXPORTER=none", logged: "OTEL_TRACES_EXPORTER"},
		"other exporter": {env: standard + "OTEL_TRACES_EXPORTER=zipkin", logged: "OTEL_TRACES_EXPORTER"},
		"gRPC":           {env: standard + "OTEL_EXPORTER_OTLP_PROTOCOL=grpc", logged: "OTEL_EXPORTER_OTLP_PROTOCOL"},
		"gRPC for other signals": {
			env: standard + "OTEL_EXPORTER_OTLP_PROTOCOL=grpc OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=http/protobuf", request: "/v1/traces",
		},
		"no URL": {env: "OTEL_EXPORTER_OTLP_ENDPOINT=ann:hunter2@HOST", logged: "OTEL_EXPORTER_OTLP_ENDPOINT"},
		"invalid values": {
			env: standard + "OTEL_RESOURCE_ATTRIBUTES=team=payments, OTEL_TRACES_SAMPLER=some OTEL_EXPORTER_OTLP_TIMEOUT=soon " +
				"OTEL_EXPORTER_OTLP_HEADERS=hunter2 OTEL_EXPORTER_OTLP_CERTIFICATE=missing.pem OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT=-7",
			request: "/v1/traces", logged: "missing.pem",
		},
		"negative sizes": {env: standard + "OTEL_BSP_MAX_QUEUE_SIZE=-1 OTEL_BSP_MAX_EXPORT_BATCH_SIZE=-1", request: "/v1/traces", logged: "OTEL_BSP_MAX_QUEUE_SIZE"},
		"huge queue":     {env: standard + "OTEL_BSP_MAX_QUEUE_SIZE=999999999999999", request: "/v1/traces", logged: "OTEL_BSP_MAX_QUEUE_SIZE"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var request atomic.Value
			request.Store("")
			collector := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
				_, _ = io.Copy(io.Discard, r.Body)
				request.Store(strings.TrimSpace(r.URL.Path + " " + r.Header.Get("Authorization") + " " + r.Header.Get("Team")))
			}))
			defer collector.Close()

			env := strings.Fields(strings.ReplaceAll(c.env, "HOST", collector.Listener.Addr().String()))
			running := cluster.Start(t, localcluster.Config{Nodes: 1, Participants: []string{"a"}, Env: env})
			resp, err := running.Client.Submit(t.Context(), &pb.SubmitRequest{Branches: []*pb.Branch{cluster.Branch("a", `{"op":"put","key":"k","value":1}`)}})
			if must(t, err); resp.GetOutcome() != pb.Outcome_COMMIT {
				t.Fatalf("response %v", resp)
			}

			node := running.Nodes[0]
			must(t, node.Stop(cluster.Patience)) // which sends the remaining spans
			log, err := os.ReadFile(node.Log)
			if must(t, err); !strings.Contains(string(log), c.logged) || strings.Contains(string(log), "hunter2") {
				t.Errorf("the log must contain %q, and no secret:\n%s", c.logged, log)
			}
			if got := request.Load(); got != c.request {
				t.Errorf("the collector received %q, want %q", got, c.request)
			}
		})
	}
}

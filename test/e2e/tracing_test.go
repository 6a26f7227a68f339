package e2e

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"

	"go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// collector receives spans over OTLP/HTTP.
type collector struct {
	*httptest.Server
	seen sync.Map // "TRACE NAME KEY=VALUE" for each attribute of each span
}

func newCollector(t *testing.T) *collector {
	c := &collector{}
	c.Server = httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		data := &tracepb.TracesData{}
		if err := proto.Unmarshal(body, data); err != nil || r.URL.Path != "/v1/traces" {
			t.Errorf("%s: %v", r.URL, err)
		}
		for _, resource := range data.GetResourceSpans() {
			for _, span := range resource.GetScopeSpans()[0].GetSpans() {
				for _, a := range span.GetAttributes() {
					c.seen.Store(fmt.Sprintf("%x %s %s=%s", span.GetTraceId(), span.GetName(), a.GetKey(), a.GetValue().GetStringValue()), true)
				}
			}
		}
	}))
	t.Cleanup(c.Close)
	return c
}

// The nodes add their spans to the trace of a Go client, and to that of an HTTP request to a follower.
func TestSpans(t *testing.T) { // not parallel: tracing.Enable affects the whole process
	collector := newCollector(t)
	c := cluster.Start(t, localcluster.Config{
		Participants: []string{"a", "b"}, ServerArgs: []string{"--otlp-endpoint", collector.URL}, Env: []string{"OTEL_BSP_SCHEDULE_DELAY=20"},
	})
	expect := func(traceID, name, attribute string) {
		key := traceID + " concordat." + name + " concordat." + attribute
		eventually.True(t, "the collector has "+key, func() bool { _, ok := collector.seen.Load(key); return ok })
	}
	tracing.Enable(noop.NewTracerProvider())
	defer tracing.Enable(nil)
	parent := trace.NewSpanContext(trace.SpanContextConfig{TraceID: trace.TraceID{1}, SpanID: trace.SpanID{1}, TraceFlags: trace.FlagsSampled})
	const put = `{"op":"put","key":"traced","value":1}`
	payload := []byte(`{"ops":[` + put + `]}`)
	resp, err := c.Client.Submit(trace.ContextWithSpanContext(t.Context(), parent), &pb.SubmitRequest{
		Id: new("traced"), Branches: []*pb.Branch{{Participant: "a", Payload: payload}, {Participant: "b", Payload: payload}},
	})
	if must(t, err); resp.GetOutcome() != pb.Outcome_COMMIT {
		t.Fatalf("response %v", resp)
	}
	for name, attribute := range map[string]string{
		"submit": "outcome=COMMIT", "prepare": "vote=VOTE_PREPARED", "decision": "id=traced", "commit": "participant=b",
	} {
		expect(parent.TraceID().String(), name, attribute)
	}
	const traceID = "0af7651916cd43dd8448eb211c80319c"
	header := http.Header{"Traceparent": {"00-" + traceID + "-b7ad6b7169203331-01"}}
	body := cluster.Body("", cluster.Branch("a", put))
	cluster.Request(t.Context(), http.MethodPost, "https://"+c.Follower().HTTP+"/v1/transactions", header, body).Expect(t, http.StatusOK)
	expect(traceID, "commit", "participant=a")
	cluster.Request(t.Context(), http.MethodPost, "https://"+c.Follower().HTTP+"/v1/transactions/given-up:release", header, `{"run":"firstrun"}`).Expect(t, http.StatusOK)
	expect(traceID, "release", "id=given-up")
}

// The node of 'concordat dev' exports its spans, however the collector is named.
func TestDevExportsSpans(t *testing.T) { // not parallel: it sets variables
	for _, source := range []string{"--otlp-endpoint", "CONCORDAT_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"} {
		t.Run(source, func(t *testing.T) {
			collector := newCollector(t)
			flags := []string{"--kv", "store"}
			if strings.HasPrefix(source, "--") {
				flags = append(flags, source, collector.URL)
			} else {
				t.Setenv(source, collector.URL)
			}
			t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "20")

			const traceID = "0af7651916cd43dd8448eb211c80319c"
			d := startDev(t, t.TempDir(), flags...)
			d.shell(`curl -sSf --cacert "$CA" --cert "$CONCORDAT_CREDENTIALS" $CONCORDAT_HTTP_NODES/v1/transactions -H "$PARENT" --json "$BODY"`,
				"CA="+d.CA, "PARENT=Traceparent: 00-"+traceID+"-b7ad6b7169203331-01", `BODY={"id":"traced","branches":[{"participant":"store","payload":`+countUp+`}]}`)
			eventually.True(t, "the collector has the node's span", func() bool {
				_, ok := collector.seen.Load(traceID + " concordat.submit concordat.id=traced")
				return ok
			})
		})
	}
}

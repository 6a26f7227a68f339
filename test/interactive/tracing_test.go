package interactive

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/hashicorp/go-hclog"
	"go.opentelemetry.io/otel/trace"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/node/otlp"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/tracing"
	"github.com/concordat-tx/concordat/test/cluster"
)

// collector receives spans over OTLP/HTTP.
type collector struct {
	*httptest.Server
	seen tally // "TRACE NAME KEY=VALUE" for each attribute of each span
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
					c.seen.add(fmt.Sprintf("%x %s %s=%s", span.GetTraceId(), span.GetName(), a.GetKey(), a.GetValue().GetStringValue()))
				}
			}
		}
	}))
	t.Cleanup(c.Close)
	return c
}

// spans checks that caller, participants and nodes add to one trace.
func (f fixture) spans(t *testing.T) {
	expect := func(traceID, name, attribute string) {
		key := traceID + " concordat." + name + " concordat." + attribute
		cluster.Eventually(t, cluster.Patience, "the collector has "+key, func() bool { return f.collector.seen.snapshot()[key] > 0 })
	}
	flush, err := otlp.Start(t.Context(), f.collector.URL, "caller", hclog.Default())
	must(t, err)
	defer tracing.Enable(nil)
	var traceID string
	must(t, f.Client.Transaction(t.Context(), func(ctx context.Context) error {
		traceID = trace.SpanContextFromContext(ctx).TraceID().String()
		return f.work(ctx)
	}, client.WithID("traced")))
	flush()
	for name, attribute := range map[string]string{
		"run": "transaction.id=traced", "open_branch": "end=submitted", "submit": "outcome=COMMIT",
		"prepare": "vote=VOTE_PREPARED", "decision": "transaction.id=traced", "commit": "participant=b",
	} {
		expect(traceID, name, attribute)
	}
	traceID = "0af7651916cd43dd8448eb211c80319c"
	header := http.Header{"Traceparent": {"00-" + traceID + "-b7ad6b7169203331-01"}}
	body := cluster.Body("", cluster.Branch("a", `{"op":"put","key":"traced","value":1}`))
	cluster.Request(t.Context(), http.MethodPost, "https://"+f.Follower().HTTP+"/v1/transactions", header, body).Expect(t, http.StatusOK)
	expect(traceID, "commit", "participant=a")
}

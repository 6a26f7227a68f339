package sdk

import (
	"cmp"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"

	commonpb "go.opentelemetry.io/proto/otlp/common/v1"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/localcluster"
	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// One trace runs from the caller through services and the node to the agents. Each process has its own exporter.
func TestTracing(t *testing.T) {
	if !selected(Postgres) {
		t.Skip("does not depend on the database")
	}
	buildFirst(t, languageNames()...)

	spans := startCollector(t)
	export := []string{"--otlp-endpoint", spans.url}
	server := StartServer(t, Postgres)
	a, b := server.NewDatabase(t, "bank"), server.NewDatabase(t, "shop")
	s := Start(t, localcluster.Config{Nodes: 1, ServerArgs: export, ParticipantArgs: export, Env: []string{"OTEL_BSP_SCHEDULE_DELAY=20"}}, a, b)

	for _, language := range languageNames() {
		for _, v := range Languages[language].Variants {
			if !slices.Contains(v.On, Postgres) || !*all && v.Name != mixedVariant(t, language) {
				continue
			}
			t.Run(language+"/"+v.Name, func(t *testing.T) {
				app := s.StartApp(t, language, v.Name, Pools{A: a.Pool(4), B: b.Pool(4), Strict: a.Pool(1)}, "OTEL_EXPORTER_OTLP_ENDPOINT="+spans.url)
				target := &Target{System: s, App: app, Engine: Postgres, A: a, B: b}
				target.Run(t, Case{Run: spans.checkTraces}, false)
			})
		}
	}
}

func (col *collector) checkTraces(c *C) {
	x, y := c.Rows()

	committed := Transaction(c.InRun(1, c.Replies(409, "failed conflict serialization")), x.Add(1), c.Call(c.Call(y.Add(1))))
	r := c.Script(committed).OK()
	root := col.expect(c, committed,
		"transaction > request > request",
		"transaction > submit > decision",
		"transaction > submit > commit(bank) > settle(bank)",
		"transaction > submit > commit(shop) > settle(shop)")
	for name, want := range map[string]string{"id": r.ID, "retries": fmt.Sprint(r.Runs - 1), "failure": "SERIALIZATION_FAILURE"} {
		c.Check(attribute(root, name) == want, "concordat.%s is %q, want %q", name, attribute(root, name), want)
	}

	held := Holding(c.Call(y.Add(1)), c.Call(y.Add(1)))
	c.Script(held).OK()
	col.expect(c, held, "transaction > request", "transaction > request", "transaction > submit > commit(shop) > settle(shop)")

	failed := Transaction(c.Call(y.Add(1)), Fail(500))
	c.Script(failed).Fails("other")
	root = col.expect(c, failed, "transaction > request", "transaction > release > settle(shop)")
	c.Check(attribute(root, "failure") == "APPLICATION_ERROR", "the span is %v", root)

	x.Is(101)
	y.Is(103)
}

// collector receives spans over OTLP/HTTP.
type collector struct {
	url   string
	mu    sync.Mutex
	spans []*tracepb.Span
}

func startCollector(t *testing.T) *collector {
	col := &collector{}
	server := httptest.NewServer(Handler(func(request *Message) *Message {
		if request.Path != "/v1/traces" { // a framework may export metrics too
			return &Message{Status: http.StatusNotFound}
		}
		var data tracepb.TracesData
		if err := proto.Unmarshal(request.Body, &data); err != nil {
			t.Errorf("an export with %v: %v", request.Header, err)
		}

		col.mu.Lock()
		defer col.mu.Unlock()
		for _, resource := range data.GetResourceSpans() {
			for _, scope := range resource.GetScopeSpans() {
				col.spans = append(col.spans, scope.GetSpans()...)
			}
		}
		return &Message{Status: http.StatusOK, Header: http.Header{"Content-Type": {"application/x-protobuf"}}}
	}))
	t.Cleanup(server.Close)
	col.url = server.URL
	return col
}

// expect waits until the trace of a transaction has these paths from parents to children. It returns the caller's span.
func (col *collector) expect(c *C, transaction Step, want ...string) (root *tracepb.Span) {
	c.Helper()
	var got []string
	complete := func() bool {
		col.mu.Lock()
		defer col.mu.Unlock()
		i := slices.IndexFunc(col.spans, func(s *tracepb.Span) bool { return attribute(s, "name") == transaction["name"] })
		if i < 0 {
			return false
		}
		root = col.spans[i]
		got = col.paths("", col.spans[i])

		missing := slices.Clone(want)
		for _, path := range got {
			if i := slices.Index(missing, path); i >= 0 {
				missing = slices.Delete(missing, i, i+1)
			}
		}
		return len(missing) == 0
	}

	if localcluster.Poll(cluster.Within(c, *Free), complete) != nil {
		c.Fatalf("want the spans\n%s\ngot\n%s", strings.Join(want, "\n"), cmp.Or(strings.Join(got, "\n"), "none of the caller"))
	}
	return root
}

// paths returns the path to a span and to each of its descendants. It skips the spans of a framework.
func (col *collector) paths(prefix string, span *tracepb.Span) (paths []string) {
	if name, ours := strings.CutPrefix(span.GetName(), "concordat."); ours {
		if participant := attribute(span, "participant"); participant != "" {
			name += "(" + participant + ")"
		}
		paths = []string{prefix + name}
		prefix = prefix + name + " > "
	}

	for _, child := range col.spans {
		if slices.Equal(child.GetTraceId(), span.GetTraceId()) && slices.Equal(child.GetParentSpanId(), span.GetSpanId()) {
			paths = append(paths, col.paths(prefix, child)...)
		}
	}
	return paths
}

// attribute returns the attribute concordat.NAME as text, or "".
func attribute(span *tracepb.Span, name string) string {
	for _, a := range span.GetAttributes() {
		if a.GetKey() != "concordat."+name {
			continue
		}
		if number, ok := a.GetValue().GetValue().(*commonpb.AnyValue_IntValue); ok {
			return text(number.IntValue)
		}
		return a.GetValue().GetStringValue()
	}
	return ""
}

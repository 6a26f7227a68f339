//go:build soak

package messages

import (
	"bytes"
	"encoding/json"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"testing"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// A proxy stands between callers and the nodes, and interferes with the commits of chosen transactions.
type proxy struct {
	urls []string // one for each node

	mu     sync.Mutex
	next   fault            // for the next transaction that asks to commit
	faults map[string]fault // by transaction id
}

// A fault handles all requests about one transaction, starting with its Submit. Its branches are prepared by then.
type fault func(w http.ResponseWriter, r *http.Request, node http.Handler)

func startProxy(t *testing.T, c *cluster.Cluster) *proxy {
	p := &proxy{faults: map[string]fault{}}
	for _, n := range c.Nodes {
		node := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: n.HTTP})
		node.ErrorLog = log.New(io.Discard, "", 0)

		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if f := p.faultFor(r); f != nil {
				f(w, r, node)
			} else {
				node.ServeHTTP(w, r)
			}
		}))
		t.Cleanup(server.Close)
		p.urls = append(p.urls, server.URL)
	}
	return p
}

func isSubmit(r *http.Request) bool { return r.URL.Path == "/v1/transactions" }

func (p *proxy) faultFor(r *http.Request) fault {
	body, _ := io.ReadAll(r.Body) // the node rejects a truncated body
	r.Body = io.NopCloser(bytes.NewReader(body))

	p.mu.Lock()
	defer p.mu.Unlock()

	var submit struct{ ID string }
	if isSubmit(r) && json.Unmarshal(body, &submit) == nil {
		if _, seen := p.faults[submit.ID]; !seen {
			p.faults[submit.ID], p.next = p.next, nil
		}
		return p.faults[submit.ID]
	}
	id, _, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/v1/transactions/"), ":")
	return p.faults[id]
}

// inject applies f to the transaction that begin starts, and waits until that transaction asks to commit.
func (p *proxy) inject(t *testing.T, f fault, begin func()) {
	t.Helper()
	p.mu.Lock()
	p.next = f
	p.mu.Unlock()

	begin()
	eventually.True(t, "a transaction asks to commit", func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		return p.next == nil
	})
}

// delayCommit keeps the branches prepared until proceed is closed, or until the caller gives up.
func delayCommit(proceed <-chan struct{}) fault {
	return func(w http.ResponseWriter, r *http.Request, node http.Handler) {
		if isSubmit(r) {
			select {
			case <-proceed:
			case <-r.Context().Done():
				return
			}
		}
		node.ServeHTTP(w, r)
	}
}

func loseRequests(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
	w.WriteHeader(http.StatusBadGateway)
}

func loseResponses(w http.ResponseWriter, r *http.Request, node http.Handler) {
	node.ServeHTTP(httptest.NewRecorder(), r)
	w.WriteHeader(http.StatusBadGateway)
}

func reportOverload(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
	const rejection = `{"message": "busy", "details": {"reason": "OVERLOADED", "action": "RESEND", "rejected": "true"}}`
	http.Error(w, rejection, http.StatusTooManyRequests)
}

func reportHeuristicAbort(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
	_, _ = io.WriteString(w, `{"outcome": "ABORT", "heuristic": "HEURISTIC_MIXED"}`)
}

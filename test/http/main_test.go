// The tests make many TLS handshakes, so they use the cheaper key exchange.
//go:debug tlsmlkem=0

// Package http tests the HTTP interface of a real cluster. Every exchange is compared
// with the OpenAPI document that the nodes serve.
package http

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/getkin/kin-openapi/openapi3filter"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestMain(m *testing.M) {
	openapi3filter.RegisterBodyDecoder("text/event-stream", openapi3filter.FileBodyDecoder)
	os.Exit(cluster.Main(m, cluster.Build()))
}

// participants of the shared cluster and of TestFuzz; spare is there to be removed.
var participants = []string{"seats", "payments", "spare"}

// testEnv is a cluster with its OpenAPI document.
type testEnv struct {
	*cluster.Cluster
	t   *testing.T
	doc *description
	// idle holds the connections that exchange can reuse, by node.
	idle [3]chan *tls.Conn
}

// shared returns a cluster shared between tests, which must leave it healthy.
func shared(t *testing.T) *testEnv {
	t.Helper()
	return newEnv(t, cluster.Shared(t, localcluster.Config{Participants: participants}))
}

// fresh starts a cluster for this test alone.
func fresh(t *testing.T, participants ...string) *testEnv {
	t.Helper()
	return newEnv(t, cluster.Start(t, localcluster.Config{Participants: participants}))
}

func newEnv(t *testing.T, c *cluster.Cluster) *testEnv {
	t.Helper()
	env := &testEnv{Cluster: c, t: t, doc: loadDescription(t, c)}
	for i := range env.idle {
		env.idle[i] = make(chan *tls.Conn, fuzzClients)
		t.Cleanup(func() {
			for len(env.idle[i]) > 0 {
				(<-env.idle[i]).Close()
			}
		})
	}
	return env
}

// leader returns the index of the leader in Nodes.
func (env *testEnv) leader() int {
	env.t.Helper()
	return slices.Index(env.Nodes, env.MustLead())
}

func (env *testEnv) follower() int { return (env.leader() + 1) % len(env.Nodes) }

// send sends a request to a node and checks the exchange against the OpenAPI document.
func (env *testEnv) send(node int, method, path string, header http.Header, body string) cluster.Response {
	env.t.Helper()
	url := "https://" + env.Nodes[node].HTTP + path
	r := cluster.Request(context.Background(), method, url, header, body)
	if r.Err == nil && strings.HasPrefix(path, "/v1/") {
		req, err := http.NewRequest(method, url, nil)
		if err == nil {
			req.Header.Set("Content-Type", "application/json")
			err = env.doc.check(req, body, r)
		}
		if err != nil {
			env.t.Errorf("%s %s %.300q: %v", method, path, body, err)
		}
	}
	return r
}

func (env *testEnv) get(node int, path string) cluster.Response {
	env.t.Helper()
	return env.send(node, http.MethodGet, path, nil, "")
}

func (env *testEnv) post(node int, path, body string) cluster.Response {
	env.t.Helper()
	return env.send(node, http.MethodPost, path, nil, body)
}

// submit runs a transaction. fields is a JSON prefix of the body, and each branch is "participant operations".
func (env *testEnv) submit(node int, fields string, branches ...string) cluster.Response {
	env.t.Helper()
	return env.submitWith(node, nil, fields, branches...)
}

func (env *testEnv) submitWith(node int, header http.Header, fields string, branches ...string) cluster.Response {
	env.t.Helper()
	list := make([]string, len(branches))
	for i, b := range branches {
		name, ops, _ := strings.Cut(b, " ")
		list[i] = `{"participant": "` + name + `", "payload": {"ops": [` + ops + `]}}`
	}
	return env.send(node, http.MethodPost, "/v1/transactions", header, `{`+fields+`"branches": [`+strings.Join(list, ", ")+`]}`)
}

// hold pauses a participant's process until release is called.
func (env *testEnv) hold(participant string) (release func()) {
	env.t.Helper()
	p := env.Participants[participant]
	if err := p.Pause(); err != nil {
		env.t.Fatal(err)
	}
	release = sync.OnceFunc(func() { _ = p.Resume() })
	env.t.Cleanup(release)
	return release
}

// logOf returns the log of a process.
func (env *testEnv) logOf(p *localcluster.Process) string {
	text, err := os.ReadFile(p.Log)
	if err != nil {
		env.t.Fatal(err)
	}
	return string(text)
}

// beginHeld submits transaction "held" to a paused participant, and returns once the node has applied its Begin.
func (env *testEnv) beginHeld(node int, branch string) {
	env.t.Helper()
	eventually.True(env.t, "the transaction has begun", func() bool { // the request may time out before the Begin
		env.submitWith(node, http.Header{"Request-Timeout": {"100ms"}}, `"id": "held", "timeout": "60s", `, branch).Expect(env.t, http.StatusGatewayTimeout)
		return env.get(node, "/v1/transactions/held?stale=true").Status == http.StatusOK
	})
}

// parse decodes a JSON body without converting numbers to floats.
func parse(t testing.TB, r cluster.Response) (o map[string]any) {
	t.Helper()
	d := json.NewDecoder(strings.NewReader(r.Body))
	d.UseNumber()
	if err := d.Decode(&o); err != nil {
		t.Fatalf("status %d, not JSON: %q: %v", r.Status, r.Body, err)
	}
	return o
}

var tlsConfig = sync.OnceValue(certs.TLSConfig)

// exchange sends raw bytes and reads one response, or only the header of an event stream. If cut is set, it
// uses a new connection and half-closes it after sending. Otherwise it reuses connections, as a browser would.
func (env *testEnv) exchange(node int, method, text string, cut bool, timeout time.Duration) cluster.Response {
	var conn *tls.Conn
	var err error
	idle := env.idle[node]
	if cut { // net/http skips empty lines after a POST, so the answer to malformed text depends on earlier requests
		idle = nil
	}
	select {
	case conn = <-idle:
	default:
		if conn, err = tls.Dial("tcp", env.Nodes[node].HTTP, tlsConfig()); err != nil {
			return cluster.Response{Err: err}
		}
	}
	_ = conn.SetDeadline(time.Now().Add(timeout))
	var sending sync.WaitGroup
	sending.Go(func() { // the server may answer before it has read everything
		if _, err := io.WriteString(conn, text); err == nil && cut {
			_ = conn.CloseWrite()
		}
	})
	r, reusable := readResponse(conn, method)
	if reusable {
		sending.Wait()
		select {
		case idle <- conn:
			return r
		default:
		}
	}
	conn.Close()
	sending.Wait()
	return r
}

// readResponse also reports whether the server keeps the connection open for another request.
func readResponse(conn io.Reader, method string) (_ cluster.Response, reusable bool) {
	resp, err := http.ReadResponse(bufio.NewReader(conn), &http.Request{Method: method})
	if err != nil {
		return cluster.Response{Err: err}, false
	}
	if resp.Header.Get("Content-Type") == "text/event-stream" { // closing resp.Body would wait for the stream to end
		return cluster.Response{Status: resp.StatusCode, Header: resp.Header}, false
	}
	body, err := io.ReadAll(resp.Body)
	return cluster.Response{Status: resp.StatusCode, Header: resp.Header, Body: string(body), Err: err}, err == nil && !resp.Close
}

// request formats an HTTP request with a correct Content-Length. Each line of header ends in \n.
func request(method, target, header, body string) string {
	text := method + " " + target + " HTTP/1.1\r\nHost: localhost\r\n" + strings.ReplaceAll(header, "\n", "\r\n")
	if body != "" || method == http.MethodPost {
		text += "Content-Length: " + strconv.Itoa(len(body)) + "\r\n"
	}
	return text + "\r\n" + body
}

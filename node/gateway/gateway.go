package gateway

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/limit"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/tracing"
)

const (
	// maxCalls limits concurrent calls. Each uses a stream of the shared connection and up to MaxBodyBytes.
	maxCalls = 1024
	// maxIncompleteBytes limits the request bodies that have not arrived completely, in total.
	maxIncompleteBytes = 16 << 20
	// maxWatches bounds the event streams in progress.
	maxWatches = 128
	// heartbeatEvery is the interval between keep-alive comments on an event stream.
	heartbeatEvery = 15 * time.Second

	// pipeBytes is the buffer size of the in-memory connection, per direction.
	pipeBytes = 1 << 20
	// writeGrace is how long a client may take to read a response.
	writeGrace = 30 * time.Second

	contentJSON = "application/json"
	// reasonHeader carries an operator's reason for the audit log.
	reasonHeader = "Concordat-Reason"
)

// spec is the hand-written OpenAPI description. Tests compare it with the routes, the messages and real
// responses, so every new response field must be added to it.
//
//go:embed openapi.json
var spec []byte

// Config configures a Gateway. Logger, Guard and Index are required.
type Config struct {
	Logger hclog.Logger
	Guard  *access.Guard
	// Pages holds extra GET handlers, such as metrics, keyed by exact path or by a prefix that ends in a slash.
	Pages map[string]http.Handler
	// Console, if set, serves the paths below ConsolePath. It does its own access control.
	Console http.Handler
	// Hosts lists the accepted Host headers, in addition to IP addresses and localhost. If nil, all are accepted.
	// This prevents DNS rebinding, in which a browser sends the attacker's host name.
	Hosts []string
	// Index returns the node's applied log index, which is the `since` of ids that the gateway generates.
	Index func() uint64
}

// Gateway is an http.Handler that translates requests to gRPC calls.
type Gateway struct {
	cfg      Config
	log      hclog.Logger
	listener *bufconn.Listener
	conn     *rpc.Conn
	calls    chan struct{}
	watches  chan struct{}
	bodies   limit.Budget
	lists    *limit.Throttle

	ending context.Context // done after EndStreams
	end    context.CancelFunc
}

// New returns a Gateway. The caller must serve gRPC on its Listener, and Close it.
func New(cfg Config) (*Gateway, error) {
	g := &Gateway{
		cfg: cfg, log: cfg.Logger, listener: bufconn.Listen(pipeBytes),
		calls: make(chan struct{}, maxCalls), watches: make(chan struct{}, maxWatches),
		lists: limit.NewThrottle(cfg.Index), bodies: limit.Budget{Capacity: maxIncompleteBytes},
	}
	g.ending, g.end = context.WithCancel(context.Background())
	var err error
	g.conn, err = rpc.Dial("in-process:1", g.InMemory())
	if err != nil {
		return nil, fmt.Errorf("connect the gateway: %w", err)
	}
	return g, nil
}

// Listener returns the in-memory listener that the node's gRPC server must serve.
func (g *Gateway) Listener() net.Listener { return g.listener }

// InMemory returns an option that makes every dial connect to Listener, whatever the address.
func (g *Gateway) InMemory() rpc.DialOption {
	return rpc.WithDialer(func(ctx context.Context, _ string) (net.Conn, error) { return g.listener.DialContext(ctx) })
}

// EndStreams ends the event streams at shutdown, so that their clients resume at another node.
func (g *Gateway) EndStreams() { g.end() }

// Close ends the calls and streams in progress.
func (g *Gateway) Close() error {
	g.end()
	if err := errors.Join(g.conn.Close(), g.listener.Close()); err != nil {
		return fmt.Errorf("close the gateway: %w", err)
	}
	return nil
}

// ServeHTTP implements http.Handler.
func (g *Gateway) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if !g.allowsHost(r.Host) {
		g.fail(w, r, nil, httpErrorf(http.StatusMisdirectedRequest, "Host", "an address, localhost or a name that the node advertises", "%s", printable(r.Host)))
		return
	}
	if g.cfg.Console != nil && strings.HasPrefix(r.URL.Path+"/", ConsolePath) {
		g.cfg.Console.ServeHTTP(w, r)
		return
	}
	if page := g.page(r.URL.Path); page != nil {
		if r.Method != http.MethodGet && r.Method != http.MethodHead {
			g.wrongMethod(w, r, []string{http.MethodGet})
			return
		}
		if _, err := g.cfg.Guard.AdmitHTTP(r, r.URL.Path); err != nil {
			g.fail(w, r, nil, err)
			return
		}
		page(w, r)
		return
	}
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.Header().Set("Cache-Control", "no-store")
	route, path, others := findRoute(r.Method, r.URL.Path)
	switch {
	case route != nil:
		ctx, err := g.cfg.Guard.AdmitHTTP(r, route.rpc)
		if err != nil {
			if r.ContentLength != 0 {
				w.Header().Set("Connection", "close") // instead of reading the body
			}
			g.fail(w, r, nil, err)
			return
		}
		ctx = access.WithReason(access.Forward(ctx), r.Header.Get(reasonHeader))
		g.serve(w, r.WithContext(ctx), route, path)
	case others != nil:
		g.wrongMethod(w, r, others)
	case !strings.HasPrefix(r.URL.Path, "/"):
		g.fail(w, r, nil, httpErrorf(http.StatusBadRequest, "path", "a path that begins with a slash", "%q", r.URL.Path))
	default:
		g.fail(w, r, nil, rpc.Errorf(rpc.ReasonNotFound, "there is no %s; GET / lists the paths", printable(r.URL.Path)))
	}
}

// page returns the handler for a path outside the API, or nil.
func (g *Gateway) page(path string) http.HandlerFunc {
	switch path {
	case "/":
		return g.index
	case specPath:
		return func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", contentJSON)
			_, _ = w.Write(spec) // fails only if the client has gone
		}
	}
	if h := g.cfg.Pages[path]; h != nil {
		return h.ServeHTTP
	}
	for prefix, h := range g.cfg.Pages {
		if strings.HasSuffix(prefix, "/") && strings.HasPrefix(path, prefix) {
			return h.ServeHTTP
		}
	}
	return nil
}

// allowsHost reports whether a Host header is acceptable. An empty one is, because browsers always send it.
func (g *Gateway) allowsHost(host string) bool {
	if g.cfg.Hosts == nil || host == "" {
		return true
	}
	name := host
	if h, _, err := net.SplitHostPort(host); err == nil {
		name = h
	}
	name = strings.TrimSuffix(strings.ToLower(strings.Trim(name, "[]")), ".")
	if _, err := netip.ParseAddr(name); err == nil {
		return true
	}
	return name == "localhost" || slices.Contains(g.cfg.Hosts, name)
}

// serve makes the gRPC call of a request.
func (g *Gateway) serve(w http.ResponseWriter, r *http.Request, route *route, path map[string]string) {
	c, err := g.read(w, r, route, path)
	if err != nil {
		g.fail(w, r, nil, err)
		return
	}
	ctx, slots := r.Context(), g.calls
	if route.stream {
		slots = g.watches
	}
	if !route.stream || hasTimeout(r.Header) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.timeout)
		defer cancel()
		r = r.WithContext(ctx)
		_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(c.timeout + writeGrace)) // unsupported by httptest's recorder
	}
	select {
	case slots <- struct{}{}:
		defer func() { <-slots }()
	default:
		e := rpc.Errorf(rpc.ReasonOverloaded, "this node has reached its limit of %d concurrent requests of this kind; try again later, or at another node", cap(slots))
		e.RetryAfter = retryAfter
		g.fail(w, r, c, e)
		return
	}
	if route.stream {
		g.watch(w, r, c)
		return
	}
	line, err := g.invoke(tracing.Outgoing(tracing.Extract(ctx, r.Header.Values)), route, c.message)
	if err != nil {
		g.fail(w, r, c, err)
		return
	}
	w.Header().Set("Content-Type", contentJSON)
	w.Header().Set("Content-Length", strconv.Itoa(len(line)))
	limit.WriteBody(w, r, access.CallerOf(ctx).String(), line)
}

// invoke makes a unary call and returns the response as JSON. It throttles lists, whose encoding is expensive.
func (g *Gateway) invoke(ctx context.Context, route *route, request proto.Message) (line []byte, err error) {
	call := func() (encoding time.Duration, err error) {
		response := route.response.New().Interface()
		if err := g.conn.Invoke(ctx, route.rpc, request, response); err != nil {
			return 0, err
		}
		start := time.Now()
		line, err = jsonLine(response)
		return time.Since(start), err
	}
	if route.rpc == pb.Coordinator_List_FullMethodName {
		err = g.lists.Do(ctx, access.CallerOf(ctx).String(), call)
	} else {
		_, err = call()
	}
	return line, err
}

// jsonLine encodes m as one line of JSON.
func jsonLine(m proto.Message) ([]byte, error) {
	o, err := jsonform.Of(m)
	if err != nil {
		return nil, err
	}
	return o.Line()
}

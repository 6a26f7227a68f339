package gateway

import (
	"context"
	_ "embed"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/jsonform"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// maxCalls limits concurrent calls. Each uses a stream of the shared connection and up to maxBodyBytes.
	maxCalls = 1024
	// maxIncompleteBytes limits the request bodies that have not arrived completely, in total.
	maxIncompleteBytes = 16 << 20

	// pipeBytes is the buffer size of the in-memory connection, per direction.
	pipeBytes = 1 << 20
	// writeGrace is how long a client may take to read a response.
	writeGrace = 30 * time.Second

	contentJSON = "application/json"
	// reasonHeader carries an operator's reason for the audit log.
	reasonHeader = "Concordat-Reason"
	// clusterHeader is the metadata rpc.ClusterKey.
	clusterHeader = "Concordat-Cluster"
)

// spec is the OpenAPI description. 'go test -update' generates it from the routes and the protos.
//
//go:embed openapi.json
var spec []byte

// Config configures a Gateway. Only Pages and Hosts are optional.
type Config struct {
	Logger hclog.Logger
	Guard  *access.Guard
	// Pages holds extra GET handlers, such as metrics, keyed by exact path or by a prefix that ends in a slash.
	Pages map[string]http.Handler
	// Console serves the paths below ConsolePath. It does its own access control.
	Console http.Handler
	// Hosts restricts the Host header. If nil, all are accepted.
	Hosts *Hosts
	// Index returns the node's position in the cluster's history, which is the `since` of ids that the gateway generates.
	Index func() uint64
	// Call is rpc.Server.Call of the server that serves Listener.
	Call func(ctx context.Context, method string, req proto.Message) (proto.Message, error)
}

// Gateway is an http.Handler that translates requests to gRPC calls.
type Gateway struct {
	cfg      Config
	listener *bufconn.Listener
	conn     *rpc.Conn
	calls    limit.Quota
	bodies   limit.Budget
	lists    *limit.Throttle

	ending context.Context // done after EndStreams
	end    context.CancelFunc
}

// New returns a Gateway. The caller must serve gRPC on its Listener, and Close it.
func New(cfg Config) (*Gateway, error) {
	g := &Gateway{
		cfg: cfg, listener: bufconn.Listen(pipeBytes),
		calls: limit.Quota{Capacity: maxCalls, Of: "concurrent HTTP requests of this node"},
		lists: limit.NewThrottle(cfg.Index), bodies: limit.Budget{Capacity: maxIncompleteBytes},
	}
	g.ending, g.end = context.WithCancel(context.Background())
	var err error
	g.conn, err = rpc.Dial("in-process:1", g.InMemory())
	return g, err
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
	return errors.Join(g.conn.Close(), g.listener.Close())
}

// ServeHTTP implements http.Handler.
func (g *Gateway) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if err := g.dispatch(w, r); err != nil {
		if rpc.ReasonOf(err) == rpc.ReasonInternal {
			g.cfg.Logger.Error("internal error; please report it", "method", r.Method, "path", r.URL.Path, "error", err)
		}
		writeError(w, err)
	}
}

// dispatch serves the console, a page or a route. If it returns an error, it has not started a response.
func (g *Gateway) dispatch(w http.ResponseWriter, r *http.Request) error {
	if !g.allowsHost(r.Host) {
		return httpErrorf(http.StatusMisdirectedRequest, "Host", "an address, localhost or a name that the node advertises", "%s", printable(r.Host))
	}
	if strings.HasPrefix(r.URL.Path+"/", ConsolePath) {
		g.cfg.Console.ServeHTTP(w, r)
		return nil
	}
	if page := g.page(r.URL.Path); page != nil {
		if r.Method != http.MethodGet && r.Method != http.MethodHead {
			return wrongMethod(w, r, http.MethodGet)
		}
		_, err := g.cfg.Guard.AdmitHTTP(r, r.URL.Path)
		if err == nil {
			page(w, r)
		}
		return err
	}
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.Header().Set("Cache-Control", "no-store")
	route, path, others := findRoute(r.Method, r.URL.Path)
	switch {
	case route != nil:
		return g.serve(w, r, route, path)
	case others != nil:
		return wrongMethod(w, r, others...)
	case !strings.HasPrefix(r.URL.Path, "/"):
		return rpc.FieldErrorf("path", "a path that begins with a slash", "%q", r.URL.Path)
	}
	return rpc.Errorf(rpc.ReasonNotFound, "there is no %s; GET / lists the paths", printable(r.URL.Path))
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

// Hosts are the accepted Host headers, in addition to IP addresses and localhost. The restriction prevents DNS rebinding,
// in which a browser sends the attacker's host name.
type Hosts struct {
	Names []string // in lower case
	// Private adds the names that cannot be registered in the public DNS, such as those of services in containers.
	Private bool
}

var privateName = regexp.MustCompile(`^[\w-]+$|\.(svc|local|internal)$`)

// allowsHost reports whether a Host header is acceptable. An empty one is, because browsers always send it.
func (g *Gateway) allowsHost(host string) bool {
	if g.cfg.Hosts == nil || host == "" {
		return true
	}
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
	}
	name := strings.TrimSuffix(strings.ToLower(strings.Trim(host, "[]")), ".")
	_, err := netip.ParseAddr(name)
	return err == nil || name == "localhost" || slices.Contains(g.cfg.Hosts.Names, name) || g.cfg.Hosts.Private && privateName.MatchString(name)
}

// serve authorizes and reads a request, and makes its gRPC call.
func (g *Gateway) serve(w http.ResponseWriter, r *http.Request, route *route, path map[string]string) error {
	ctx, err := g.cfg.Guard.AdmitHTTP(r, route.rpc)
	if err != nil {
		if r.ContentLength != 0 {
			w.Header().Set("Connection", "close") // instead of reading the body
		}
		return err
	}
	ctx = access.WithReason(access.Forward(ctx), r.Header.Get(reasonHeader))
	if cluster := r.Header.Get(clusterHeader); cluster != printable(cluster) {
		return rpc.FieldErrorf(clusterHeader, "CLUSTER_ID/TIMELINE from GET /v1/cluster", "%s", printable(cluster))
	} else if cluster != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, rpc.ClusterKey, cluster)
	}
	c, err := g.read(w, r, route, path, access.CallerOf(ctx))
	if err != nil {
		if tooLarge := r.ContentLength > maxBodyBytes || StatusOf(err) == http.StatusRequestEntityTooLarge; tooLarge {
			rejectLargeBody(w, r, err)
			return nil
		}
		return err
	}
	if c.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.timeout)
		defer cancel()
		_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(c.timeout + writeGrace))
	}
	respond := g.invoke
	caller := access.CallerOf(ctx).String()
	if route.descriptor.IsStreamingServer() {
		respond = g.watch
	}
	if err := g.calls.Take(caller, 1); err != nil {
		return c.annotate(ctx, rpc.QuotaError(err))
	}
	defer g.calls.Add(caller, -1)
	return c.annotate(ctx, respond(w, r.WithContext(ctx), c))
}

// invoke makes a unary call and writes the response as JSON. It throttles lists, whose encoding is expensive.
func (g *Gateway) invoke(w http.ResponseWriter, r *http.Request, c *call) (err error) {
	ctx := tracing.Outgoing(tracing.Extract(r.Context(), r.Header.Values))
	caller := access.CallerOf(ctx).String()
	var line []byte
	call := func() (encoding time.Duration, err error) {
		response, err := g.send(ctx, c)
		if err != nil {
			return 0, err
		}
		start := time.Now()
		line, err = jsonform.Line(response)
		return time.Since(start), err
	}
	if c.route.rpc == pb.Coordinator_List_FullMethodName {
		err = g.lists.Do(ctx, caller, call)
	} else {
		_, err = call()
	}
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", contentJSON)
	w.Header().Set("Content-Length", strconv.Itoa(len(line)))
	limit.WriteBody(w, r, caller, line)
	return nil
}

// send makes a unary call. A Submit bypasses the connection, to save processor time. Its handler returns as soon as ctx ends,
// whereas that of an audited method first records the result. Lists also need the connection, which limits their memory use.
func (g *Gateway) send(ctx context.Context, c *call) (proto.Message, error) {
	if m, ok := c.message.(*pb.SubmitRequest); ok && len(m.GetBranches())+len(m.GetReceipts())+len(m.GetOwnReceipts()) <= fsm.MaxBranches {
		return g.cfg.Call(ctx, c.route.rpc, m)
	}
	response := c.route.response.New().Interface()
	return response, g.conn.Invoke(ctx, c.route.rpc, c.message, response)
}

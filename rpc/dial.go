package rpc

import (
	"context"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/internal/mux"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// MaxRequestBytes limits a request. The largest valid one reads 1,000 keys of 1 KiB.
	MaxRequestBytes = 1 << 20
	// MaxResponseBytes limits a response. It is well above 64 results of 64 KiB.
	MaxResponseBytes = 8 << 20

	keepAliveTime = 10 * time.Second
	// gRPC also uses keepAliveTimeout as TCP_USER_TIMEOUT: a connection with data unacknowledged for that long
	// is closed. Redialing detects a healed partition much sooner than TCP retransmission would.
	keepAliveTimeout = 2 * time.Second
	// dialTimeout is short so that a healed partition is detected quickly. The handshake gets more time: it needs
	// up to three round trips and would otherwise never finish on a slow link.
	dialTimeout      = time.Second
	handshakeTimeout = 5 * time.Second
	dialBackoffBase  = 20 * time.Millisecond
	dialBackoffMax   = 250 * time.Millisecond

	// windowBytes is the HTTP/2 flow control window of a stream and of a connection. To size it dynamically, gRPC
	// would answer most small messages with a ping.
	windowBytes = 1 << 20

	muxThreshold = 2 // a single call gains nothing from multiplexing
)

// Conn is a connection to one process. Generated gRPC clients can use it.
type Conn struct {
	*grpc.ClientConn
	mux         *mux.Client
	transport   credentials.TransportCredentials
	participant string // the name of the peer, if it is a participant; see sanitize
	created     time.Time
}

// Rejected returns the error of the latest attempt to connect if either side rejected a certificate, and otherwise nil.
func (c *Conn) Rejected() *auth.CertificateError { return auth.Rejected(c.transport) }

// DialFunc returns a connection to the process at addr, which must have the identity peer.
type DialFunc func(addr string, peer auth.Identity) (*Conn, error)

// InvokeAsync starts a unary call and returns immediately. See [mux.Client.InvokeAsync] for the contract.
func (c *Conn) InvokeAsync(method string, req, reply proto.Message, timeout time.Duration, done func(error)) (cancel func()) {
	if c.participant == "" {
		return c.mux.InvokeAsync(c.ClientConn, method, req, reply, timeout, done)
	}
	if _, hasList := reply.(*pb.SettleApplicationsResponse); hasList {
		raw := &emptypb.Empty{} // as in Invoke
		return c.mux.InvokeAsync(c.ClientConn, method, req, raw, timeout, func(err error) { done(c.decode(raw, reply, err)) })
	}
	return c.mux.InvokeAsync(c.ClientConn, method, req, reply, timeout, func(err error) { done(sanitize(c.participant, reply, err)) })
}

// DialOption changes how Dial connects.
type DialOption func(*dialConfig)

type dialConfig struct {
	dialer      func(ctx context.Context, addr string) (net.Conn, error)
	interceptor grpc.UnaryClientInterceptor

	credentials    *auth.Credentials
	hasCredentials bool // WithCredentials was used, possibly with nil
	peer           auth.Identity
}

func newDialConfig(opts []DialOption) dialConfig {
	dialTCP := func(ctx context.Context, addr string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", addr)
	}
	cfg := dialConfig{dialer: dialTCP, peer: auth.AnyNode}
	for _, o := range opts {
		o(&cfg)
	}
	return cfg
}

// WithCredentials secures the connection with TLS. nil turns TLS off, for a server that runs with --insecure.
func WithCredentials(c *auth.Credentials) DialOption {
	return func(d *dialConfig) { d.credentials, d.hasCredentials = c, true }
}

// FindCredentials returns the credentials in opts or, without WithCredentials, those that auth.Find finds.
func FindCredentials(opts []DialOption) (*auth.Credentials, error) {
	if cfg := newDialConfig(opts); cfg.hasCredentials {
		return cfg.credentials, nil
	}
	return auth.Find("")
}

// WithPeer sets the identity that the server must have. An empty role or name matches any. The default is any node.
// If peer names a participant, the texts in its responses and errors are escaped and truncated.
func WithPeer(peer auth.Identity) DialOption {
	return func(d *dialConfig) { d.peer = peer }
}

// Dialer returns a function that calls Dial with the credentials c and opts.
func Dialer(c *auth.Credentials, opts ...DialOption) DialFunc {
	return func(addr string, peer auth.Identity) (*Conn, error) {
		return Dial(addr, append(slices.Clip(opts), WithCredentials(c), WithPeer(peer))...)
	}
}

// WithDialer replaces the TCP dialer. Each dial has a timeout of one second.
func WithDialer(dial func(ctx context.Context, addr string) (net.Conn, error)) DialOption {
	return func(d *dialConfig) { d.dialer = dial }
}

// WithInterceptor wraps every unary call in i.
func WithInterceptor(i grpc.UnaryClientInterceptor) DialOption {
	return func(d *dialConfig) { d.interceptor = i }
}

// Dial returns a connection to addr (host:port) without blocking. It connects on first use and reconnects 20 to
// 250 ms after a failure. It uses TLS only with WithCredentials. The caller must close it.
//
// If WithPeer names a participant, addr may also be an endpoint inside a node. The server must then be that node.
func Dial(addr string, opts ...DialOption) (*Conn, error) {
	cfg := newDialConfig(opts)
	m := &mux.Client{Threshold: muxThreshold, MaxRequestBytes: MaxRequestBytes, Intercepted: cfg.interceptor != nil}
	server := cfg.peer
	if node, address := SplitEndpoint(addr); node != "" && cfg.peer.Role == auth.Participant {
		addr = address
		server = auth.Node.Named(node)
		m.Metadata = []string{agentKey, cfg.peer.Name}
	}
	if err := CheckAddress("address", addr); err != nil {
		return nil, err
	}

	transport := cfg.credentials.GRPC(server)
	grpcOpts := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithUnaryInterceptor(cfg.interceptor), // outermost; gRPC ignores nil
		grpc.WithChainUnaryInterceptor(m.Intercept),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: dialBackoffBase, Multiplier: 1.6, Jitter: 0.2, MaxDelay: dialBackoffMax,
			},
			MinConnectTimeout: handshakeTimeout,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: keepAliveTime, Timeout: keepAliveTimeout, PermitWithoutStream: true,
		}),
		grpc.WithDefaultCallOptions(
			grpc.MaxCallSendMsgSize(MaxRequestBytes),
			grpc.MaxCallRecvMsgSize(MaxResponseBytes),
		),
		grpc.WithStaticStreamWindowSize(windowBytes),
		grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithDisableServiceConfig(),
		grpc.WithNoProxy(),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, dialTimeout)
			defer cancel()
			return cfg.dialer(ctx, addr)
		}),
	}
	var participant string
	if cfg.peer.Role == auth.Participant {
		participant = cfg.peer.Name
		grpcOpts = append(grpcOpts, grpc.WithMaxHeaderListSize(maxHeaderBytes))
	}
	// passthrough: an address is one process, and a scheme such as unix: has no meaning here.
	conn, err := grpc.NewClient("passthrough:///"+addr, grpcOpts...)
	if err != nil {
		return nil, Errorf(ReasonInvalidArgument, "cannot dial %q: %w", addr, err)
	}
	return &Conn{ClientConn: conn, mux: m, transport: transport, participant: participant, created: time.Now()}, nil
}

// CheckAddress checks that addr is host:port with a host of visible ASCII characters and a port of 1 to 65535.
func CheckAddress(field, addr string) error {
	notInHost := func(r rune) bool { return r <= ' ' || r > '~' }
	host, port, _ := net.SplitHostPort(addr) // both are empty on error
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 || host == "" || strings.ContainsFunc(host, notInHost) {
		return FieldErrorf(field, "host:port with a port of 1 to 65535", "%.300q", addr)
	}
	return nil
}

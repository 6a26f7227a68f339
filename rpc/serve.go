package rpc

import (
	"cmp"
	"context"
	"runtime/debug"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/reflection"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/internal/mux"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// DefaultMaxStreams limits the calls in flight on one connection. Without a limit, which is gRPC's default, a
	// server is open to HTTP/2 rapid-reset attacks.
	DefaultMaxStreams = 4096
	// clientPingInterval is the shortest interval at which a client may ping; ours do every 10 s.
	clientPingInterval = 5 * time.Second
)

// ServerOptions configures a Server. The zero value is usable.
type ServerOptions struct {
	// Credentials, if set, make the server require TLS and a client certificate.
	Credentials *auth.Credentials
	// IsRevokedNode, if set, names the nodes that can still connect but have the resource limits of a client.
	IsRevokedNode func(auth.Identity) bool
	// Logger logs panics. If nil, hclog's default logger is used.
	Logger hclog.Logger
	// Health is the health service. If nil, the server always reports SERVING.
	Health *health.Server
	// Interceptors and StreamInterceptors run in order, inside the panic recovery.
	Interceptors       []grpc.UnaryServerInterceptor
	StreamInterceptors []grpc.StreamServerInterceptor
}

// Server is a gRPC server that accepts both unary and multiplexed calls.
type Server struct {
	*grpc.Server
	mux      *mux.Server
	stopping chan struct{}
	starting sync.Mutex     // prevents a Call from starting after stopping is closed
	direct   sync.WaitGroup // counts the in-process calls in flight
}

// NewServer returns a gRPC server with the standard health and reflection services. It converts every handler
// error to an Error. A panic is logged with its stack and returned as INTERNAL.
func NewServer(o ServerOptions) *Server {
	o.Logger = cmp.Or(o.Logger, hclog.Default())
	interceptor := chain(recoverUnary(o.Logger), o.Interceptors...)
	opts := append(limit.GRPC(o.Credentials.GRPC(auth.Identity{}), mux.Codec, o.IsRevokedNode),
		grpc.MaxConcurrentStreams(DefaultMaxStreams),
		grpc.MaxRecvMsgSize(MaxRequestBytes),
		grpc.MaxSendMsgSize(MaxResponseBytes),
		grpc.StaticStreamWindowSize(windowBytes),
		grpc.StaticConnWindowSize(windowBytes),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime: clientPingInterval, PermitWithoutStream: true,
		}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: keepAliveTime, Timeout: keepAliveTimeout}),
		grpc.ChainUnaryInterceptor(interceptor),
		grpc.ChainStreamInterceptor(recoverStream(o.Logger)),
		grpc.ChainStreamInterceptor(o.StreamInterceptors...),
	)
	s := &Server{Server: grpc.NewServer(opts...), stopping: make(chan struct{})}
	s.mux = &mux.Server{
		Interceptor: interceptor, MaxCalls: DefaultMaxStreams, MaxResponseBytes: MaxResponseBytes,
		Stopping: s.stopping, Errorf: muxErrorf,
	}
	healthpb.RegisterHealthServer(s, cmp.Or(o.Health, health.NewServer()))
	reflection.Register(s)
	pb.RegisterCallsServer(s, s.mux)
	return s
}

// RegisterService implements grpc.ServiceRegistrar. Call it before Serve.
func (s *Server) RegisterService(desc *grpc.ServiceDesc, impl any) {
	s.Server.RegisterService(limit.Service(*desc), impl)
	s.mux.RegisterService(desc, impl)
}

// Call makes a unary call of a registered method in this goroutine. Interceptors and handler see the same as over an
// in-memory connection, and Stop waits for the call. But the size of req is not limited, the handler may modify it, and
// Call returns only when the handler does, even if ctx has ended.
func (s *Server) Call(ctx context.Context, method string, req proto.Message) (proto.Message, error) {
	s.starting.Lock()
	select {
	case <-s.stopping:
		s.starting.Unlock()
		return nil, Errorf(ReasonShuttingDown, "the server is shutting down")
	default:
		s.direct.Add(1)
		s.starting.Unlock()
	}
	defer s.direct.Done()
	md, _ := metadata.FromOutgoingContext(ctx)
	resp, err := s.mux.Call(auth.WithInMemoryPeer(metadata.NewIncomingContext(metadata.NewOutgoingContext(ctx, nil), md)), method, req)
	if err != nil {
		return nil, cmp.Or(ctx.Err(), err)
	}
	return resp.(proto.Message), nil
}

// Stop shuts s down: it rejects new calls, waits up to grace for calls in flight, then closes all connections.
func Stop(s *Server, grace time.Duration) {
	s.starting.Lock()
	close(s.stopping)
	s.starting.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), grace)
	defer cancel()
	stop := context.AfterFunc(ctx, s.Stop)
	s.GracefulStop()
	stop()
	go func() {
		s.direct.Wait()
		cancel()
	}()
	<-ctx.Done()
}

// muxErrorf creates the multiplexer's errors, mapping each gRPC code to a reason.
func muxErrorf(code codes.Code, format string, args ...any) error {
	switch code {
	case codes.Unavailable:
		return Errorf(ReasonShuttingDown, format, args...)
	case codes.ResourceExhausted:
		return Errorf(ReasonOverloaded, format, args...)
	}
	return Errorf(reasonOfCode(code), format, args...)
}

// chain combines interceptors into one. The first is outermost.
func chain(first grpc.UnaryServerInterceptor, rest ...grpc.UnaryServerInterceptor) grpc.UnaryServerInterceptor {
	if len(rest) == 0 {
		return first
	}
	inner := chain(rest[0], rest[1:]...)
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, last grpc.UnaryHandler) (any, error) {
		return first(ctx, req, info, func(ctx context.Context, req any) (any, error) { return inner(ctx, req, info, last) })
	}
}

func recoverUnary(log hclog.Logger) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (_ any, err error) {
		defer recoverPanic(log, info.FullMethod, &err)
		resp, err := next(ctx, req)
		return resp, wireError(err)
	}
}

func recoverStream(log hclog.Logger) grpc.StreamServerInterceptor {
	return func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) (err error) {
		defer recoverPanic(log, info.FullMethod, &err)
		return wireError(next(srv, ss))
	}
}

// maxMessageBytes limits the message of an error, which may quote a request.
const maxMessageBytes = 8 << 10

// wireError is like FromError, but returns an untyped nil for nil, and truncates the message.
func wireError(err error) error {
	if err == nil {
		return nil
	}
	e := *FromError(err)
	e.Message = fsm.Truncate(e.Message, maxMessageBytes)
	return &e
}

func recoverPanic(log hclog.Logger, method string, err *error) {
	if r := recover(); r != nil {
		log.Error("panic in a handler: this is a bug, please report it",
			"method", method, "panic", r, "stack", string(debug.Stack()))
		*err = Errorf(ReasonInternal, "%s failed because of a bug; see the server's log", method)
	}
}

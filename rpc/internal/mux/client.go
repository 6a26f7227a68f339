package mux

import (
	"cmp"
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/limit"
)

// frameOverhead is the maximum number of bytes that a frame adds to a request or a response.
const frameOverhead = 16 << 10

// ownServices is the prefix of Concordat's methods, as opposed to gRPC's health checks and reflection.
const ownServices = "/concordat."

// Client multiplexes the calls of one connection. It falls back to unary calls if the server lacks Carry.
type Client struct {
	Threshold       int64 // a call is multiplexed if at least this many are in flight, including itself
	MaxRequestBytes int
	Metadata        []string     // names and values that every call of a Concordat service carries
	Intercepted     bool         // the connection has another interceptor, which InvokeAsync must not bypass
	InFlight        atomic.Int64 // all calls, multiplexed or not; only the Client modifies it

	unsupported atomic.Bool // the server does not implement Carry

	mu      sync.Mutex // guards current
	current *clientStream
}

// Intercept is a grpc.UnaryClientInterceptor. It must be the innermost one, because it makes the call itself.
func (c *Client) Intercept(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	defer c.InFlight.Add(-1)
	if len(c.Metadata) > 0 && strings.HasPrefix(method, ownServices) {
		ctx = metadata.AppendToOutgoingContext(ctx, c.Metadata...)
	}
	in, isMessage := req.(proto.Message)
	out, isReply := reply.(proto.Message)
	if c.InFlight.Add(1) >= c.Threshold && c.supports(method) && muxable(opts) && isMessage && isReply {
		if err := c.call(ctx, method, in, out, cc); err != errUnsupported {
			return err
		}
	}
	return invoke(ctx, method, req, reply, cc, opts...)
}

// supports reports whether calls of a method may use the stream.
func (c *Client) supports(method string) bool {
	return !c.unsupported.Load() && strings.HasPrefix(method, ownServices)
}

// muxable reports whether the stream supports all of a call's options.
func muxable(opts []grpc.CallOption) bool {
	for _, o := range opts {
		switch o.(type) {
		case grpc.StaticMethodCallOption, grpc.MaxRecvMsgSizeCallOption, grpc.MaxSendMsgSizeCallOption:
		default:
			return false
		}
	}
	return true
}

// errUnsupported means that the call was not executed and must be sent as a unary call.
var errUnsupported = status.Error(codes.Unimplemented, "the server does not support multiplexing")

// call makes a call over the stream.
func (c *Client) call(ctx context.Context, method string, req, reply proto.Message, cc *grpc.ClientConn) error {
	if err := ctx.Err(); err != nil {
		return status.FromContextError(err).Err()
	}
	call := callHeader{method: method}
	if deadline, ok := ctx.Deadline(); ok {
		call.timeoutUs = uint64(max(time.Until(deadline).Microseconds(), 1))
	}
	md, _ := metadata.FromOutgoingContext(ctx)
	size := 0
	for name, values := range md {
		for _, value := range values {
			if size += len(name) + len(value) + 32; size > limit.MaxHeaderBytes || !utf8.ValidString(value) {
				return errUnsupported // the server would end the stream; a unary call succeeds, or fails alone
			}
			call.metadata = append(call.metadata, name, value)
		}
	}
	done := make(chan error, 1)
	s := c.stream(cc)
	number := s.start(call, req, pendingCall{reply, func(err error) { done <- err }})
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		if s.cancel(number) {
			return status.FromContextError(ctx.Err()).Err()
		}
		return <-done // the response is being decoded
	}
}

// stream returns the current stream, and opens a new one if it has closed.
func (c *Client) stream(cc *grpc.ClientConn) *clientStream {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.current == nil || c.current.closed() {
		c.current = &clientStream{client: c, out: newSendQueue(), pending: map[uint64]pendingCall{}}
		go c.current.run(cc)
	}
	return c.current
}

// forever is the timeout of a call that has none.
const forever = 1 << 62 * time.Nanosecond

// InvokeAsync starts a unary call on cc and returns immediately. A multiplexed call needs no goroutine. done is
// called exactly once, with the call's error or after reply has been filled. It may run before InvokeAsync returns
// or on the goroutine that reads the stream, so it must not block. Until then the caller must not modify req or
// access reply.
//
// timeout is sent to the server (0 means none); the caller enforces its own deadline by calling cancel. After
// cancel, done receives CANCELLED unless the response arrived first.
func (c *Client) InvokeAsync(cc *grpc.ClientConn, method string, req, reply proto.Message, timeout time.Duration, done func(error)) (cancel func()) {
	a := &asyncCall{client: c, conn: cc, method: method, req: req, reply: reply, timeout: timeout, done: done}
	c.InFlight.Add(1)
	if c.Intercepted || !c.supports(method) {
		go a.invoke()
		return a.cancel
	}
	call := callHeader{method: method, metadata: c.Metadata}
	if timeout > 0 {
		call.timeoutUs = uint64(max(timeout.Microseconds(), 1))
	}
	a.stream = c.stream(cc)
	a.number = a.stream.start(call, req, pendingCall{reply, a.complete})
	return a.cancel
}

type asyncCall struct {
	client     *Client
	conn       *grpc.ClientConn
	method     string
	req, reply proto.Message
	timeout    time.Duration
	done       func(error)
	stream     *clientStream // nil if the call is not multiplexed
	number     uint64

	cancelled atomic.Bool
	cancelCtx atomic.Pointer[context.CancelFunc] // set by invoke
}

func (a *asyncCall) complete(err error) {
	if err == errUnsupported {
		go a.invoke()
		return
	}
	a.finish(err)
}

func (a *asyncCall) finish(err error) {
	a.client.InFlight.Add(-1)
	a.done(err)
}

// invoke makes a blocking call through the connection's interceptors.
func (a *asyncCall) invoke() {
	ctx, cancelCtx := context.WithTimeout(context.Background(), cmp.Or(a.timeout, forever))
	defer cancelCtx()
	a.cancelCtx.Store(&cancelCtx)
	if a.cancelled.Load() {
		cancelCtx()
	}
	a.finish(a.conn.Invoke(ctx, a.method, a.req, a.reply))
}

func (a *asyncCall) cancel() {
	a.cancelled.Store(true)
	if cancelCtx := a.cancelCtx.Load(); cancelCtx != nil {
		(*cancelCtx)()
	} else if a.stream != nil && a.stream.cancel(a.number) {
		a.finish(status.Error(codes.Canceled, "the caller cancelled the call"))
	}
}

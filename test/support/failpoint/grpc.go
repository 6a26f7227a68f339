package failpoint

import (
	"context"
	"net"
	"runtime"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
)

// hopHeader marks a call that a node has forwarded.
const hopHeader = "concordat-hop"

// Credentials wraps c so that its TCP connections hit the crash points of their messages.
func Credentials(c credentials.TransportCredentials) credentials.TransportCredentials {
	return tapCredentials{c}
}

type tapCredentials struct {
	credentials.TransportCredentials
}

func (c tapCredentials) Clone() credentials.TransportCredentials {
	return tapCredentials{c.TransportCredentials.Clone()}
}

func (c tapCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, raw)
	return tapped(conn, raw, false), info, err
}

func (c tapCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ServerHandshake(raw)
	return tapped(conn, raw, true), info, err
}

// tapped wraps conn in a tap unless it is an in-process pipe.
func tapped(conn, raw net.Conn, server bool) net.Conn {
	if raw.LocalAddr().Network() != "tcp" || conn == nil {
		return conn
	}
	return &tap{Conn: conn, server: server, decoder: newDecoder()}
}

// tap hits a message's crash points around its socket reads and writes.
type tap struct {
	net.Conn
	server  bool
	decoder *decoder
}

func (t *tap) Write(p []byte) (int, error) {
	before := SendBefore
	after := SendAfter
	if t.server {
		before = AnswerBefore
		after = AnswerAfter
	}
	begun, ended := t.decoder.feed(p, !t.server)
	for _, c := range begun {
		Hit(c.At(before))
	}
	n, err := t.Conn.Write(p)
	for _, c := range ended {
		Hit(c.At(after))
	}
	return n, err
}

func (t *tap) Read(p []byte) (int, error) {
	runtime.LockOSThread() // keep the read and its hit on one thread for strace
	defer runtime.UnlockOSThread()
	n, err := t.Conn.Read(p)
	_, ended := t.decoder.feed(p[:n], t.server)
	for _, c := range ended {
		if t.server {
			Hit(c.At(ReceiveBefore))
		} else {
			Hit(c.At(ReturnBefore))
		}
	}
	return n, err
}

// Client is a client interceptor that hits the ReturnAfter point.
func Client(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	err := invoke(ctx, method, req, reply, cc, opts...)
	if err == nil {
		out, _ := metadata.FromOutgoingContext(ctx)
		Hit(mustCall(method, len(out.Get(hopHeader)) > 0).At(ReturnAfter))
	}
	return err
}

// Returned hits the ReturnAfter point of an asynchronous call, which bypasses interceptors.
func Returned(method string) { Hit(mustCall(method, false).At(ReturnAfter)) }

// Server is a server interceptor that hits the ReceiveAfter point.
func Server(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	hop := len(metadata.ValueFromIncomingContext(ctx, hopHeader)) > 0
	Hit(mustCall(info.FullMethod, hop).At(ReceiveAfter))
	return next(ctx, req)
}

func mustCall(method string, forwarded bool) *Call {
	c := CallOf(method, forwarded)
	if c == nil {
		panic(method + " has no points: add it to Calls, or to Exempt with a reason")
	}
	return c
}

package limit

import (
	"bufio"
	"context"
	"encoding/binary"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc/auth"
)

const (
	// maxIncompleteBytes limits the memory of a gRPC server's incomplete requests and open streams.
	maxIncompleteBytes = 32 << 20
	// streamBytes is the estimated memory of an HTTP/2 stream with its goroutine.
	streamBytes = 8 << 10
	// maxHeaderBytes limits the headers of a gRPC or HTTP request.
	maxHeaderBytes = 16 << 10
	// handshakeTimeout limits the handshakes of TLS and HTTP/2 together.
	handshakeTimeout = 10 * time.Second

	frameHeaderBytes   = 9 // of HTTP/2
	messageHeaderBytes = 5 // of gRPC
)

// GRPC returns the options of a server that uses creds and limits its connections, incomplete requests and unread
// responses. They must precede the options that chain other interceptors.
//
// gRPC buffers a message until its last byte arrives, and has no limit on the sum of these buffers. So a stream is
// charged for the bytes of its DATA frames until its handler gets the message. An evicted stream is cancelled.
func GRPC(creds credentials.TransportCredentials) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.Creds(serverCredentials{creds, NewConns(), &Budget{Capacity: maxIncompleteBytes}}),
		grpc.ConnectionTimeout(handshakeTimeout),
		grpc.MaxHeaderListSize(maxHeaderBytes),
		grpc.ReadBufferSize(0), // see openStream; frameConn buffers instead
		grpc.InTapHandle(openStream),
		grpc.ChainUnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			shareOf(ctx).Release()
			resp, err := next(ctx, req)
			ChargeResponse(ctx, streamBytes+protoSize(resp))
			return resp, err
		}),
		grpc.ChainStreamInterceptor(func(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return next(srv, chargedStream{stream, shareOf(stream.Context())})
		}),
	}
}

type serverCredentials struct {
	credentials.TransportCredentials
	conns    *Conns
	requests *Budget
}

func (s serverCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	tracked := s.conns.Track(raw)
	conn, info, err := s.TransportCredentials.ServerHandshake(tracked)
	if err != nil {
		_ = tracked.Close()
		return nil, nil, err
	}
	c := &frameConn{Conn: conn, reader: bufio.NewReader(conn), owner: hostOf(raw), requests: s.requests, unread: len(http2.ClientPreface)}
	if secured, ok := info.(credentials.TLSInfo); ok {
		p, _ := auth.PeerOfTLS(&secured.State)
		if c.owner = p.Identity.String(); p.Role != auth.Node {
			c.client = tracked
		}
	}
	tracked.Authenticate(c.owner)
	return c, info, nil
}

// frameConn follows the HTTP/2 frames that gRPC reads and writes.
type frameConn struct {
	net.Conn
	owner    string
	requests *Budget
	shares   sync.Map // the *Share of each open stream, by id

	// client is set if responses are charged. They are not if the peer may be a node or the gateway, whose connections
	// carry the calls of many clients.
	client    *Conn
	responses sync.Map // like shares
	closed    atomic.Bool

	// Only gRPC's writing goroutine uses these.
	header    []byte // the written part of a frame header
	unwritten int    // bytes of the current frame's payload

	// Only gRPC's reading goroutine uses these.
	reader *bufio.Reader
	stream uint32 // of the current frame
	unread int    // bytes of the current frame
}

func (c *frameConn) Read(p []byte) (int, error) {
	if c.unread == 0 {
		header, err := c.reader.Peek(frameHeaderBytes)
		if err != nil {
			return 0, err
		}
		f := parseFrameHeader(header)
		c.unread, c.stream = frameHeaderBytes+int(f.Length), f.StreamID
		if f.Type == http2.FrameRSTStream {
			c.releaseResponses(c.stream)
		} else if share, ok := c.shares.Load(c.stream); ok && f.Type == http2.FrameData {
			share.(*Share).Add(int(f.Length))
		}
	}
	n, err := c.reader.Read(p[:min(len(p), c.unread)])
	c.unread -= n
	return n, err
}

func parseFrameHeader(b []byte) http2.FrameHeader {
	return http2.FrameHeader{
		Length: binary.BigEndian.Uint32(b) >> 8, Type: http2.FrameType(b[3]), Flags: http2.Flags(b[4]), StreamID: binary.BigEndian.Uint32(b[5:]) & (1<<31 - 1),
	}
}

// LocalAddr returns an address from which openStream gets the connection.
func (c *frameConn) LocalAddr() net.Addr { return connAddr{c.Conn.LocalAddr(), c} }

type connAddr struct {
	net.Addr
	conn *frameConn
}

type shareKey struct{}

func shareOf(ctx context.Context) *Share { return ctx.Value(shareKey{}).(*Share) }

// openStream gives a new stream its Share. gRPC calls it in the reading goroutine and has not read ahead, so the
// current frame is the one with the stream's headers.
func openStream(stream context.Context, info *tap.Info) (context.Context, error) {
	p, _ := peer.FromContext(stream)
	c := p.LocalAddr.(connAddr).conn
	id, size := c.stream, streamBytes
	for name, values := range info.Header {
		for _, value := range values {
			size += len(name) + len(value)
		}
	}
	ctx, cancel := context.WithCancel(stream)
	share := c.requests.Take(c.owner, size, cancel)
	c.shares.Store(id, share)
	context.AfterFunc(stream, func() {
		c.shares.Delete(id)
		share.Release()
	})
	return context.WithValue(c.openResponses(ctx, id), shareKey{}, share), nil
}

type chargedStream struct {
	grpc.ServerStream
	share *Share
}

func (s chargedStream) SendMsg(m any) error {
	ChargeResponse(s.Context(), messageHeaderBytes+protoSize(m))
	return s.ServerStream.SendMsg(m)
}

// protoSize returns the encoded size of m, or 0 if it is not a protobuf message.
func protoSize(m any) int {
	message, _ := m.(proto.Message)
	return proto.Size(message)
}

// RecvMsg refunds the bytes of the message. m is a protobuf message or has the method Size.
func (s chargedStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	if message, ok := m.(proto.Message); ok {
		s.share.Add(-messageHeaderBytes - proto.Size(message))
	} else {
		s.share.Add(-messageHeaderBytes - m.(interface{ Size() int }).Size())
	}
	return nil
}

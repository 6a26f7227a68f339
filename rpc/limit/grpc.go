package limit

import (
	"bufio"
	"context"
	"encoding/binary"
	"net"
	"sync"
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

// GRPC returns the options of a server that uses creds and limits its connections and incomplete requests. They must
// precede the options that chain other interceptors.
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
			return next(ctx, req)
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
	owner := hostOf(raw)
	if secured, ok := info.(credentials.TLSInfo); ok {
		p, _ := auth.PeerOfTLS(&secured.State)
		owner = p.Identity.String()
	}
	tracked.Authenticate(owner)
	return &frameConn{Conn: conn, reader: bufio.NewReader(conn), owner: owner, requests: s.requests, unread: len(http2.ClientPreface)}, info, nil
}

// frameConn follows the HTTP/2 frames that gRPC reads.
type frameConn struct {
	net.Conn
	owner    string
	requests *Budget
	shares   sync.Map // the *Share of each open stream, by id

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
		length := int(binary.BigEndian.Uint32(header) >> 8)
		c.unread, c.stream = frameHeaderBytes+length, binary.BigEndian.Uint32(header[5:])&(1<<31-1)
		if share, ok := c.shares.Load(c.stream); ok && http2.FrameType(header[3]) == http2.FrameData {
			share.(*Share).Add(length)
		}
	}
	n, err := c.reader.Read(p[:min(len(p), c.unread)])
	c.unread -= n
	return n, err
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
	return context.WithValue(ctx, shareKey{}, share), nil
}

type chargedStream struct {
	grpc.ServerStream
	share *Share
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

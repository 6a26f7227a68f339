package limit

import (
	"context"
	"net/http"

	"golang.org/x/net/http2"
)

// maxUnreadBytes limits the responses that wait for the clients of a port to read them. An eviction closes the
// connection, because a response that is partly sent cannot be withdrawn.
const maxUnreadBytes = 24 << 20

// WriteBody writes the body of a response, and charges owner for it meanwhile if an HTTPServer has received r.
func WriteBody(w http.ResponseWriter, r *http.Request, owner string, body []byte) {
	if c, ok := r.Context().Value(connKey{}).(*Conn); ok {
		defer c.holdResponse(owner, len(body)).Release()
	}
	_, _ = w.Write(body) // fails only if the client has gone
}

func (c *Conn) holdResponse(owner string, size int) *Share {
	return c.port.responses.Take(owner, size, func() { _ = c.Close() })
}

type responseKey struct{}

// ChargeResponse charges a gRPC stream for bytes that it has queued, until they are written to the connection.
// A handler needs to call it only for messages that are not protobuf messages.
func ChargeResponse(stream context.Context, bytes int) {
	if share, ok := stream.Value(responseKey{}).(*Share); ok {
		share.Add(bytes)
	}
}

// openResponses returns a context for ChargeResponse. The share outlives the stream's context, which ends when the
// last response is queued.
func (c *frameConn) openResponses(ctx context.Context, stream uint32) context.Context {
	if c.client == nil {
		return ctx
	}
	share := c.client.holdResponse(c.owner, 0)
	if c.responses.Store(stream, share); c.closed.Load() {
		c.releaseResponses(stream)
	}
	return context.WithValue(ctx, responseKey{}, share)
}

// Write refunds the DATA frames that gRPC writes. A frame and its header may span several calls.
func (c *frameConn) Write(p []byte) (int, error) {
	for rest := p; c.client != nil && len(rest) > 0; {
		n := min(len(rest), c.unwritten)
		rest, c.unwritten = rest[n:], c.unwritten-n
		n = min(len(rest), frameHeaderBytes-len(c.header))
		if rest, c.header = rest[n:], append(c.header, rest[:n]...); len(c.header) == frameHeaderBytes {
			f := parseFrameHeader(c.header)
			c.header, c.unwritten = c.header[:0], int(f.Length)
			c.refund(f)
		}
	}
	return c.Conn.Write(p)
}

func (c *frameConn) refund(f http2.FrameHeader) {
	if f.Type == http2.FrameRSTStream || f.Type == http2.FrameHeaders && f.Flags.Has(http2.FlagHeadersEndStream) {
		c.releaseResponses(f.StreamID)
	} else if share, ok := c.responses.Load(f.StreamID); ok && f.Type == http2.FrameData {
		share.(*Share).Add(-int(f.Length))
	}
}

func (c *frameConn) releaseResponses(stream any) {
	if share, ok := c.responses.LoadAndDelete(stream); ok {
		share.(*Share).Release()
	}
}

func (c *frameConn) Close() error {
	c.closed.Store(true)
	for stream := range c.responses.Range {
		c.releaseResponses(stream)
	}
	return c.Conn.Close()
}

package auth

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"net/url"
	"strings"
	"unicode"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/concordat-tx/concordat/fsm"
)

// A TLS alert has no text, and in TLS 1.3 it races with the client's first write. So a server completes the handshake
// with any certificate and verifies it afterwards. To reject it, a gRPC or Raft port sends empty HTTP/2 SETTINGS and an
// extension frame with the reason, which Concordat's dialers look for. Other gRPC libraries ignore that frame, and get
// UNAUTHENTICATED for their first call. A GOAWAY alone would make them reconnect without a pause.

const rejectionFrame http2.FrameType = 0xcc

const (
	maxReason = 512
	// maxDiscarded exceeds what HTTP/2 lets a client send before it reads.
	maxDiscarded = 128 << 10
	// maxFrame is HTTP/2's default limit on the size of a frame.
	maxFrame = 16 << 10
)

// CertificateError is the error of a connection on which either side rejected the other's certificate, or got none.
type CertificateError struct {
	Err error
	// Other is the identity of a peer whose certificate is valid but not the expected one.
	Other Identity
}

func (e *CertificateError) Error() string { return e.Err.Error() }
func (e *CertificateError) Unwrap() error { return e.Err }

func rejectionFrames(reason []byte) []byte {
	var frames bytes.Buffer
	f := http2.NewFramer(&frames, nil)
	_ = f.WriteSettings() // a Buffer does not fail
	_ = f.WriteRawFrame(rejectionFrame, 0, 0, reason)
	return frames.Bytes()
}

var rejectionHeader = len(rejectionFrames(nil))

// reject tells the peer why, and waits for it to close, at most until the connection's deadline. Closing with unread
// data would reset the connection, and the peer could lose the reason.
func reject(secured net.Conn, cause error) {
	defer secured.Close()
	reason := fsm.Truncate(cause.Error(), maxReason)
	in := io.LimitReader(secured, maxDiscarded)
	if _, err := secured.Write(rejectionFrames([]byte(reason))); err != nil {
		return
	}
	if _, err := io.CopyN(io.Discard, in, int64(len(http2.ClientPreface))); err == nil {
		failFirstCall(http2.NewFramer(secured, in), reason)
	}
	_, _ = io.Copy(io.Discard, in)
}

// failFirstCall answers the first gRPC call, stream 1, with UNAUTHENTICATED. It decodes neither headers nor messages. It
// waits until the request begins, because grpc-go may lose a status that arrives earlier.
func failFirstCall(f *http2.Framer, reason string) {
	f.SetMaxReadFrameSize(maxFrame)
	_ = f.WriteSettingsAck() // of the SETTINGS with which every client begins
	for frame, err := f.ReadFrame(); err == nil; frame, err = f.ReadFrame() {
		if h := frame.Header(); h.Type == http2.FrameData && h.StreamID == 1 {
			var block bytes.Buffer
			fields := hpack.NewEncoder(&block)
			for _, field := range [][2]string{{":status", "200"}, {"content-type", "application/grpc"}, {"grpc-status", "16"}, {"grpc-message", url.PathEscape(reason)}} {
				_ = fields.WriteField(hpack.HeaderField{Name: field[0], Value: field[1], Sensitive: true}) // not indexed
			}
			_ = f.WriteHeaders(http2.HeadersFrameParam{StreamID: h.StreamID, BlockFragment: block.Bytes(), EndHeaders: true, EndStream: true})
			_ = f.WriteGoAway(h.StreamID, http2.ErrCodeNo, nil)
			return
		}
	}
}

// dialedConn is the dialer's end of a connection, above TLS. Its first Read detects a rejection.
type dialedConn struct {
	net.Conn
	server   Identity
	answered func(*CertificateError) // called once; with nil if the server has accepted the certificate

	in  io.Reader // nil before the first bytes; then these and the rest
	err error     // the rejection
}

func (c *dialedConn) Read(p []byte) (int, error) {
	if c.in == nil {
		first := make([]byte, 2*maxReason) // a rejection is one TLS record
		n, err := c.Conn.Read(first)
		if n == 0 {
			return 0, err
		}
		c.in = io.MultiReader(bytes.NewReader(first[:n]), c.Conn)
		var rejected *CertificateError
		if n > rejectionHeader && bytes.Equal(first[:n], rejectionFrames(first[rejectionHeader:n])) {
			rejected = &CertificateError{Err: fmt.Errorf("%s rejects these credentials: %s", c.server, printable(first[rejectionHeader:n]))}
			c.err = rejected
		}
		c.answered(rejected)
	}
	if c.err != nil {
		return 0, c.err
	}
	return c.in.Read(p)
}

// printable keeps a peer's text from forging lines of a log or a terminal.
func printable(text []byte) string {
	return strings.Map(func(r rune) rune {
		if !unicode.IsPrint(r) {
			return '?'
		}
		return r
	}, string(text))
}

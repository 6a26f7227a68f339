package limit

import (
	"context"
	"net"
	"net/http"
	"time"

	"golang.org/x/time/rate"
)

// anonymousRate limits the requests per second on the reused anonymous connections of a port. The first request of a
// connection never waits, so health probes and new clients pass during an attack.
const anonymousRate = 200

// maxUnreadBytes limits the responses that wait for the clients of an HTTP port to read them. An eviction closes the
// connection, because a response that is partly sent cannot be withdrawn.
const maxUnreadBytes = 24 << 20

// HTTPServer returns a server with limits on headers, read times and request rates. Its connections must come
// from a Listener, with or without TLS on top.
func HTTPServer(h http.Handler) *http.Server {
	anonymous := rate.NewLimiter(anonymousRate, anonymousRate)
	return &http.Server{
		ReadHeaderTimeout: 5 * time.Second, ReadTimeout: 30 * time.Second, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: MaxHeaderBytes,
		ConnContext: connContext,
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Context().Value(connKey{}).(*Conn).nextRequest() {
				_ = anonymous.Wait(r.Context()) // fails only if the client has gone
			}
			h.ServeHTTP(w, r)
		}),
	}
}

// nextRequest records a request and reports whether anonymousRate applies to it.
func (c *Conn) nextRequest() (reusedAnonymous bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.recordUse(min(c.estimate, handshakeBytes+MaxHeaderBytes)) // earlier requests no longer use memory
	reusedAnonymous = c.reused && !c.authenticated
	c.reused = true
	return reusedAnonymous
}

// Authenticate calls Conn.Authenticate for the connection of r, if an HTTPServer has received r.
func Authenticate(r *http.Request, identity string) {
	if c, ok := r.Context().Value(connKey{}).(*Conn); ok {
		c.Authenticate(identity)
	}
}

// WriteBody writes the body of a response, and charges owner for it meanwhile if an HTTPServer has received r.
func WriteBody(w http.ResponseWriter, r *http.Request, owner string, body []byte) {
	if c, ok := r.Context().Value(connKey{}).(*Conn); ok {
		defer c.port.responses.Take(owner, len(body), func() { _ = c.Close() }).Release()
	}
	_, _ = w.Write(body) // fails only if the client has gone
}

type connKey struct{}

func connContext(ctx context.Context, c net.Conn) context.Context {
	if _, ok := c.(*Conn); ok {
		return context.WithValue(ctx, connKey{}, c)
	}
	return connContext(ctx, c.(interface{ NetConn() net.Conn }).NetConn())
}

// Listener returns a listener that tracks its connections in a new Conns.
func Listener(l net.Listener) net.Listener { return listener{l, NewConns()} }

type listener struct {
	net.Listener
	conns *Conns
}

func (l listener) Accept() (net.Conn, error) {
	raw, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return l.conns.Track(raw), nil
}

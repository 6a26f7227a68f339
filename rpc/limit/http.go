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

// HTTPServer returns a server with limits on headers, read times and request rates. Its connections must come
// from a Listener, with or without TLS on top.
func HTTPServer(h http.Handler) *http.Server {
	anonymous, heavyReads := rate.NewLimiter(anonymousRate, anonymousRate), newAdaptiveRate(new(schedStat).starved)
	return &http.Server{
		ReadHeaderTimeout: 5 * time.Second, ReadTimeout: 30 * time.Second, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: maxHeaderBytes,
		ConnContext: connContext,
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			// A wait fails only if the client has gone.
			switch reusedAnonymous, heavy := r.Context().Value(connKey{}).(*Conn).nextRequest(); {
			case reusedAnonymous:
				_ = anonymous.Wait(r.Context())
			case heavy && r.Method != http.MethodPost: // most reads end too soon for a Priority to see them overlap
				_ = heavyReads.wait(r.Context())
			}
			h.ServeHTTP(w, r)
		}),
	}
}

// nextRequest records a request and reports which rate limit applies to it.
func (c *Conn) nextRequest() (reusedAnonymous, heavy bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.charge(min(c.charged, handshakeBytes+maxHeaderBytes)) // earlier requests no longer use memory
	reusedAnonymous, c.reused = c.reused && !c.authenticated, true
	return reusedAnonymous, c.authenticated && c.share.ownerUses() > maxLight
}

// Authenticate calls Conn.Authenticate for the connection of r, if an HTTPServer has received r.
func Authenticate(r *http.Request, identity string) {
	if c, ok := r.Context().Value(connKey{}).(*Conn); ok {
		c.Authenticate(identity)
	}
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

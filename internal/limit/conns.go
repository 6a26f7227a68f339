package limit

import (
	"net"
	"sync"
)

const (
	// maxConns limits the authenticated connections of a port.
	maxConns = 2048
	// maxAnonymousBytes limits the memory of a port's other connections: 4,096 silent ones, or about 1,000 in the
	// TLS handshake.
	maxAnonymousBytes = 32 << 20
	// A connection is estimated to use silentBytes, plus handshakeBytes from its first byte, plus twice what it has
	// sent, because buffers grow by doubling.
	silentBytes, handshakeBytes = 8 << 10, 20 << 10
)

// Conns limits the incoming connections of one port. Anonymous connections, owned by their IP address, and
// authenticated ones, owned by their identity, have separate Budgets. An evicted connection is closed.
type Conns struct {
	anonymous, authenticated Budget
	responses                Budget
	handshakes               [addressBuckets]slotStack
}

// NewConns returns a Conns without connections.
func NewConns() *Conns {
	return &Conns{anonymous: Budget{Capacity: maxAnonymousBytes}, authenticated: Budget{Capacity: maxConns}, responses: Budget{Capacity: maxUnreadBytes}}
}

// Conn is a connection that counts against the limits of its port until it is closed.
type Conn struct {
	net.Conn
	port   *Conns
	closed chan struct{}

	mu            sync.Mutex // guards the fields below
	share         *Share
	authenticated bool
	reused        bool // it has carried an HTTP request
	estimate      int  // bytes of memory in addition to silentBytes; it counts only while the connection is anonymous
}

// Track adds an anonymous connection.
func (p *Conns) Track(raw net.Conn) *Conn {
	c := &Conn{Conn: raw, port: p, closed: make(chan struct{})}
	c.share = p.anonymous.Take(hostOf(raw), silentBytes, c.evict)
	return c
}

func hostOf(c net.Conn) string {
	host, _, _ := net.SplitHostPort(c.RemoteAddr().String())
	return host
}

func (c *Conn) evict() {
	close(c.closed)
	_ = c.Conn.Close()
}

// Authenticate records that c belongs to an identity. Only the first call has an effect.
func (c *Conn) Authenticate(identity string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.authenticated && c.share.Release() {
		c.share = c.port.authenticated.Take(identity, 1, c.evict)
		c.authenticated = true
	}
}

func (c *Conn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.recordUse(max(c.estimate, handshakeBytes) + 2*n)
	}
	return n, err
}

// recordUse makes c the last of its owner's connections to be evicted, and takes a new estimate of its memory.
// c.mu must be held.
func (c *Conn) recordUse(estimate int) {
	if c.authenticated { // this budget counts connections, not bytes
		c.share.Touch()
		return
	}

	c.share.Add(estimate - c.estimate)
	c.estimate = estimate
}

// Close closes the connection, unless it was already closed or evicted.
func (c *Conn) Close() error {
	c.mu.Lock()
	open := c.share.Release()
	c.mu.Unlock()
	if !open {
		return nil
	}
	close(c.closed)
	return c.Conn.Close()
}

// CloseWrite lets net/http deliver a response before it closes a connection with unread data.
func (c *Conn) CloseWrite() error {
	if tcp, ok := c.Conn.(*net.TCPConn); ok {
		return tcp.CloseWrite()
	}
	return nil
}

// NetConn returns the underlying connection, like tls.Conn.NetConn.
func (c *Conn) NetConn() net.Conn { return c.Conn }

package sqlbranch

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
)

const (
	// DialTimeout limits the TCP handshake, unless the DSN sets a timeout. The server's kernel completes the handshake,
	// so it is quick even if the database is slow.
	DialTimeout = 5 * time.Second
	// ConnectTimeout is the initial timeout of a whole connection attempt, which grows as a retry.Timeout.
	ConnectTimeout = 5 * time.Second
	// MaxConnecting is how many connection attempts a pool makes at a time.
	MaxConnecting = 2
	// SlowLogin is how long a caller waits for its own login before it takes a session that has become free.
	SlowLogin = 250 * time.Millisecond
	// lingerTimeout is how long an abandoned connection waits for the server to close it.
	lingerTimeout = time.Minute
)

// StartConnectTimeout sets the connect timeout to a sixth of the time allowed for opening the store, because opening
// takes three connections, and the first host of each may hang. A store that fails to open discards its own timeouts,
// so only the caller's deadline can grow from one try to the next.
func StartConnectTimeout(opening context.Context, timeout *retry.Timeout) {
	timeout.Observe(Budget(opening) / 6 / 2) // the limit is twice that
}

// DialFunc opens a network connection.
type DialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

// Sockets tracks the network connections of a store. Calls wait a long time for a slow server, so they must be
// interrupted when another instance replaces it; see CloseAll. The zero value is ready, and safe for concurrent use.
type Sockets struct {
	mu     sync.Mutex // guards the fields below
	ctx    context.Context
	cancel context.CancelFunc
}

// Context returns a context that ends with the next CloseAll.
func (s *Sockets) Context() context.Context {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx == nil {
		s.ctx, s.cancel = context.WithCancel(context.Background())
	}
	return s.ctx
}

// CloseAll closes all connections in the background, including those in use, and cancels pending dials. Later dials are
// not affected.
func (s *Sockets) CloseAll() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx != nil {
		s.cancel()
		s.ctx = nil
	}
}

// Track returns a DialFunc whose connections CloseAll closes.
func (s *Sockets) Track(dial DialFunc) DialFunc {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		lifetime := s.Context()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(lifetime, cancel)()

		conn, err := dial(ctx, network, address)
		if err != nil && lifetime.Err() != nil {
			err = &net.OpError{Op: "dial", Net: network, Err: net.ErrClosed} // the caller has not canceled anything
		}
		if err != nil {
			return nil, err
		}
		return &trackedConn{conn, context.AfterFunc(lifetime, func() { _ = conn.Close() })}, nil
	}
}

type trackedConn struct {
	net.Conn
	untrack func() bool
}

func (c *trackedConn) Close() error {
	c.untrack()
	return c.Conn.Close()
}

// NetConn returns the underlying connection, like the method of tls.Conn.
func (c *trackedConn) NetConn() net.Conn { return c.Conn }

// socket is what connections over TCP and Unix sockets have in common.
type socket interface {
	net.Conn
	syscall.Conn // with which the MySQL driver tests a connection
	CloseWrite() error
}

func (c *trackedConn) SyscallConn() (syscall.RawConn, error) { return c.Conn.(socket).SyscallConn() }
func (c *trackedConn) CloseWrite() error                     { return c.Conn.(socket).CloseWrite() }

// LimitSessions returns a DialFunc that waits while the server has n of its connections. dial must return connections
// over TCP or Unix sockets.
//
// A pool is not enough for that. The MySQL driver cancels a statement by closing its connection, and the pool then
// opens another. But the server keeps the session until the statement has ended. So such a connection counts until the
// server has closed it too.
func LimitSessions(dial DialFunc, n int) DialFunc {
	slots := make(chan struct{}, n)
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		select {
		case slots <- struct{}{}:
		case <-ctx.Done():
			return nil, ctx.Err()
		}

		conn, err := dial(ctx, network, address)
		if err != nil {
			<-slots
			return nil, err
		}
		return &countedConn{socket: conn.(socket), slots: slots}, nil
	}
}

type countedConn struct {
	socket
	slots chan struct{}

	reading sync.Mutex  // held during a Read
	waiting atomic.Bool // for the server: a Read is running, or has timed out
	closed  atomic.Bool
}

func (c *countedConn) Read(p []byte) (int, error) {
	c.reading.Lock()
	defer c.reading.Unlock()
	c.waiting.Store(true)
	if c.closed.Load() {
		return 0, net.ErrClosed
	}

	n, err := c.socket.Read(p)
	c.waiting.Store(errors.Is(err, os.ErrDeadlineExceeded))
	return n, err
}

func (c *countedConn) Close() error {
	if c.closed.Swap(true) {
		return net.ErrClosed
	}
	if !c.waiting.Load() {
		defer func() { <-c.slots }()
		return c.socket.Close()
	}

	_ = c.CloseWrite()            // the server ends the session when it reads that
	_ = c.SetDeadline(time.Now()) // ends the Read
	go func() {
		c.reading.Lock()
		_ = c.SetReadDeadline(time.Now().Add(lingerTimeout))
		c.reading.Unlock()

		_, _ = io.Copy(io.Discard, c.socket)
		_ = c.socket.Close()
		<-c.slots
	}()
	return nil
}

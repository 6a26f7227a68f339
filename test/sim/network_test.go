package sim

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

// userTimeout simulates TCP_USER_TIMEOUT: a connection fails when data stays unacknowledged this long.
const userTimeout = 2 * time.Second

// link is one direction between two hosts.
type link struct{ from, to string }

// network is a simulated TCP network with host:port addresses. A cut link silently drops data, and the sender's
// connection fails after userTimeout.
type network struct {
	dropped, misrouted atomic.Int64 // the observed effects of faults

	guard     // of the fields below and the connections
	random    *rand.Rand
	latency   time.Duration // a delay is between latency and 2*latency
	slow      map[link]time.Duration
	cuts      map[link]bool
	frozen    map[string]bool
	alias     map[string]string // redirects connections from one host to another
	listeners map[string]*listener
	conns     map[*conn]struct{}
}

func newNetwork(random *rand.Rand, latency time.Duration) *network {
	return &network{
		random: random, latency: latency, slow: map[link]time.Duration{}, cuts: map[link]bool{},
		frozen: map[string]bool{}, alias: map[string]string{}, listeners: map[string]*listener{}, conns: map[*conn]struct{}{},
	}
}

// connected reports whether traffic flows both ways between a and b. The caller must hold n.mu.
func (n *network) connected(a, b string) bool {
	return !n.cuts[link{a, b}] && !n.cuts[link{b, a}] && !n.frozen[a] && !n.frozen[b]
}

// cut drops all traffic in one direction.
func (n *network) cut(from, to string) { n.withLock(func() { n.cuts[link{from, to}] = true }) }

// heal removes the cuts between a and b and resets the connections that lost data.
func (n *network) heal(a, b string) {
	n.withLock(func() {
		delete(n.cuts, link{a, b})
		delete(n.cuts, link{b, a})
	})
	n.reset(func(c *conn) bool { return c.lost && (c.from == a && c.to == b || c.from == b && c.to == a) })
}

// slowDown sets the additional delay between a and b.
func (n *network) slowDown(a, b string, by time.Duration) {
	n.withLock(func() { n.slow[link{a, b}], n.slow[link{b, a}] = by, by })
}

// freeze suspends all traffic of host until thaw is called.
func (n *network) freeze(host string) { n.withLock(func() { n.frozen[host] = true }) }

func (n *network) thaw(host string) {
	n.withLock(func() {
		delete(n.frozen, host)
		for c := range n.conns {
			c.notify()
		}
	})
}

// reset resets both ends of the matching connections and reports whether there were any.
func (n *network) reset(match func(*conn) bool) (found bool) {
	n.withLock(func() {
		for c := range n.conns {
			if match(c) {
				found = true
				c.end(syscall.ECONNRESET)
				c.peer.end(syscall.ECONNRESET)
			}
		}
	})
	return found
}

// crash closes the listeners and connections of host. Its peers see a reset only if sendReset is true.
func (n *network) crash(host string, sendReset bool) {
	n.withLock(func() {
		for addr, l := range n.listeners {
			if strings.HasPrefix(addr, host+":") {
				l.end()
			}
		}
		for c := range n.conns {
			if c.from == host && !sendReset {
				c.end(syscall.ECONNRESET)
				c.lost, c.peer.lost = true, true
			}
		}
	})
	if sendReset {
		n.reset(func(c *conn) bool { return c.from == host || c.to == host })
	}
}

// listen panics if the address is in use: a process that stops or fails to start must close its listeners.
func (n *network) listen(address string) net.Listener {
	l := &listener{address: address, queue: make(chan *conn, 1024)}
	l.open, l.end = context.WithCancel(context.Background())
	n.withLock(func() {
		if old := n.listeners[address]; old != nil && old.open.Err() == nil {
			panic(address + " is in use")
		}
		n.listeners[address] = l
	})
	return l
}

func (n *network) dialer(from string) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, address string) (net.Conn, error) { return n.dial(ctx, from, address) }
}

// dial waits until the hosts are connected, then takes one round trip to connect.
func (n *network) dial(ctx context.Context, from, address string) (net.Conn, error) {
	to, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	for tries := 0; ; tries++ {
		n.mu.Lock()
		if other := n.alias[to]; other != "" && other != from {
			n.misrouted.Add(1)
			to, address = other, net.JoinHostPort(other, port)
		}
		connected, wait := n.connected(from, to), n.delay(from, to)+n.delay(to, from)
		if !connected {
			wait = 50 * time.Millisecond // retry interval
			if tries == 0 {
				n.dropped.Add(1)
			}
		}
		n.mu.Unlock()
		if err := sleep(ctx, wait); err != nil {
			return nil, fmt.Errorf("dial %s: %w", address, err)
		}
		if connected {
			return n.connect(from, to, address)
		}
	}
}

func (n *network) connect(from, to, address string) (net.Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.listeners[address]
	if l == nil || l.open.Err() != nil || len(l.queue) == cap(l.queue) {
		return nil, fmt.Errorf("dial %s: %w", address, syscall.ECONNREFUSED)
	}
	near := &conn{net: n, from: from, to: to, wake: make(chan struct{}, 1), timer: time.NewTimer(0)}
	far := &conn{net: n, from: to, to: from, wake: make(chan struct{}, 1), timer: time.NewTimer(0), peer: near}
	near.peer = far
	n.conns[near], n.conns[far] = struct{}{}, struct{}{}
	l.queue <- far
	return near, nil
}

// delay returns a random one-way delay. The caller must hold n.mu.
func (n *network) delay(from, to string) time.Duration {
	d := n.latency + upTo(n.random, n.latency)
	if by := n.slow[link{from, to}]; by > 0 {
		d += by/2 + upTo(n.random, by)
	}
	return d
}

type listener struct {
	address string
	queue   chan *conn
	open    context.Context
	end     func() // ends open
}

func (l *listener) Accept() (net.Conn, error) {
	select {
	case c := <-l.queue:
		return c, nil
	case <-l.open.Done():
		return nil, net.ErrClosed
	}
}

func (l *listener) Close() error {
	l.end()
	return nil
}

func (l *listener) Addr() net.Addr { return address(l.address) }

type address string

func (address) Network() string  { return "sim" }
func (a address) String() string { return string(a) }

// conn is one end of a connection. What is written to it arrives at its peer
// after the link's delay, in order.
type conn struct {
	net      *network
	from, to string
	peer     *conn
	wake     chan struct{} // capacity 1
	timer    *time.Timer   // of Read

	// net.mu guards the fields below.
	lost     bool    // data was dropped
	queue    []chunk // inbound data
	finished bool    // the peer has closed: EOF follows the queue
	err      error   // this end is closed or was reset
	deadline time.Time
	ackTimer *time.Timer // fires after userTimeout
}

type chunk struct {
	at   time.Time // when it arrives, unless an earlier chunk arrives later
	data []byte
}

func (c *conn) notify() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// end closes this end with err. The caller must hold net.mu.
func (c *conn) end(err error) {
	if c.err == nil {
		c.err = err
	}
	if c.ackTimer != nil {
		c.ackTimer.Stop()
	}
	delete(c.net.conns, c)
	c.notify()
}

// Read must not be called concurrently.
func (c *conn) Read(b []byte) (int, error) {
	for {
		n, wait, err := c.receive(b)
		if n > 0 || err != nil {
			return n, err
		}
		c.timer.Reset(wait)
		select {
		case <-c.wake:
		case <-c.timer.C:
		}
	}
}

// receive reads data that has arrived, or returns the maximum time to wait before retrying.
func (c *conn) receive(b []byte) (n int, wait time.Duration, err error) {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	wait = time.Hour
	if !c.deadline.IsZero() {
		wait = time.Until(c.deadline)
	}
	switch {
	case c.err != nil:
		return 0, 0, c.err
	case wait <= 0:
		return 0, 0, os.ErrDeadlineExceeded
	case c.net.frozen[c.from]:
	case len(c.queue) > 0:
		first := &c.queue[0]
		if until := time.Until(first.at); until > 0 {
			return 0, min(wait, until), nil
		}
		n = copy(b, first.data)
		if first.data = first.data[n:]; len(first.data) == 0 {
			c.queue = c.queue[1:]
		}
	case c.finished:
		return 0, 0, io.EOF
	}
	return n, wait, nil
}

// Write never blocks: the peer's queue is unbounded.
func (c *conn) Write(b []byte) (int, error) {
	n := c.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if c.err != nil {
		return 0, c.err
	}
	if n.cuts[link{c.from, c.to}] && !n.frozen[c.from] {
		c.lost, c.peer.lost = true, true
		n.dropped.Add(1)
	}
	if (c.lost || !n.connected(c.from, c.to)) && c.ackTimer == nil { // the data will not be acknowledged
		c.ackTimer = time.AfterFunc(userTimeout, c.onAckTimeout)
	}
	if c.lost {
		return len(b), nil
	}
	c.peer.queue = append(c.peer.queue, chunk{time.Now().Add(n.delay(c.from, c.to)), bytes.Clone(b)})
	c.peer.notify()
	return len(b), nil
}

// onAckTimeout closes this end if data was lost or the link is still down.
func (c *conn) onAckTimeout() {
	c.net.withLock(func() {
		if c.ackTimer = nil; c.lost || !c.net.connected(c.from, c.to) {
			c.end(syscall.ETIMEDOUT)
		}
	})
}

// Close sends EOF to the peer unless the link is down.
func (c *conn) Close() error {
	c.net.withLock(func() {
		switch {
		case c.err != nil:
			return
		case c.lost || c.net.cuts[link{c.from, c.to}] || c.net.frozen[c.from]:
			c.lost, c.peer.lost = true, true
		default:
			c.peer.finished = true
			c.peer.notify()
		}
		c.end(net.ErrClosed)
	})
	return nil
}

func (c *conn) LocalAddr() net.Addr  { return address(c.from) }
func (c *conn) RemoteAddr() net.Addr { return address(c.to) }

func (c *conn) SetDeadline(t time.Time) error { return c.SetReadDeadline(t) }

func (c *conn) SetReadDeadline(t time.Time) error {
	c.net.withLock(func() { c.deadline = t })
	c.notify()
	return nil
}

// SetWriteDeadline does nothing: writes do not block.
func (c *conn) SetWriteDeadline(time.Time) error { return nil }

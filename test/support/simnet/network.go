// Package simnet is a simulated TCP network that delays, drops and refuses traffic. It is not public: its API may change
// in any release. It waits only on channels and timers, so it works in the virtual time of testing/synctest.
package simnet

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// userTimeout simulates TCP_USER_TIMEOUT: a connection fails when data stays unacknowledged this long.
const userTimeout = 2 * time.Second

// link is one direction between two hosts.
type link struct{ from, to string }

// Network is a simulated TCP network with host:port addresses. A cut link silently drops data, and the sender's
// connection fails after userTimeout. It is safe for concurrent use.
type Network struct {
	dropped, misrouted atomic.Int64 // the observed effects of faults

	mu         sync.Mutex // guards the fields below and the connections
	random     *rand.Rand
	latency    time.Duration // a delay is between latency and 2*latency
	slow       map[link]time.Duration
	cuts       map[link]bool
	refused    map[link]bool // by the direction of the dial
	firewalled map[string]bool
	frozen     map[string]bool
	alias      map[string]string // redirects connections from one host to another
	listeners  map[string]*listener
	conns      map[*conn]struct{}
}

// New returns a network whose one-way delays are between latency, which must be positive, and twice that. Nothing else
// may use random.
func New(random *rand.Rand, latency time.Duration) *Network {
	return &Network{
		random: random, latency: latency, slow: map[link]time.Duration{}, cuts: map[link]bool{}, refused: map[link]bool{},
		firewalled: map[string]bool{},
		frozen:     map[string]bool{}, alias: map[string]string{}, listeners: map[string]*listener{}, conns: map[*conn]struct{}{},
	}
}

func (n *Network) withLock(f func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	f()
}

// Dropped returns the number of writes and dials that a fault has dropped.
func (n *Network) Dropped() int64 { return n.dropped.Load() }

// Misrouted returns the number of dials that Redirect has sent to another host.
func (n *Network) Misrouted() int64 { return n.misrouted.Load() }

// connected reports whether traffic flows both ways between a and b. The caller must hold n.mu.
func (n *Network) connected(a, b string) bool {
	return !n.cuts[link{a, b}] && !n.cuts[link{b, a}] && !n.frozen[a] && !n.frozen[b]
}

// Cut drops all traffic in one direction.
func (n *Network) Cut(from, to string) { n.withLock(func() { n.cuts[link{from, to}] = true }) }

// Refuse resets the connections between two hosts, and refuses those that from opens later.
func (n *Network) Refuse(from, to string) {
	n.withLock(func() { n.refused[link{from, to}] = true })
	n.reset(func(c *conn) bool { return c.from == from && c.to == to })
}

// Firewall drops the traffic of all connections that others open, or have opened, to host. Those that host opens work.
func (n *Network) Firewall(host string) (undo func()) {
	inbound := func(c *conn) bool { return c.accepted && c.from == host }
	n.withLock(func() {
		n.firewalled[host] = true
		for c := range n.conns {
			if inbound(c) {
				c.lost = true
				c.peer.lost = true
			}
		}
	})

	return func() {
		n.withLock(func() { delete(n.firewalled, host) })
		n.reset(func(c *conn) bool { return c.lost && (inbound(c) || inbound(c.peer)) })
	}
}

// Redirect resets the connections of host and sends new ones to other, as if other had taken over its address.
func (n *Network) Redirect(host, other string) (undo func()) {
	n.withLock(func() { n.alias[host] = other })
	n.Reset(host)

	return func() {
		n.withLock(func() { delete(n.alias, host) })
		n.Reset(other)
	}
}

// Reset resets all connections of host, and reports whether there were any.
func (n *Network) Reset(host string) bool {
	return n.reset(func(c *conn) bool { return c.from == host || c.to == host })
}

// Heal undoes Cut and Refuse between a and b, and resets the connections that lost data.
func (n *Network) Heal(a, b string) {
	n.withLock(func() {
		for _, l := range []link{{a, b}, {b, a}} {
			delete(n.cuts, l)
			delete(n.refused, l)
		}
	})
	n.reset(func(c *conn) bool { return c.lost && (c.from == a && c.to == b || c.from == b && c.to == a) })
}

// SlowDown sets the additional delay between a and b.
func (n *Network) SlowDown(a, b string, by time.Duration) {
	n.withLock(func() { n.slow[link{a, b}], n.slow[link{b, a}] = by, by })
}

// Freeze suspends all traffic of host until Thaw is called.
func (n *Network) Freeze(host string) { n.withLock(func() { n.frozen[host] = true }) }

// Thaw undoes Freeze.
func (n *Network) Thaw(host string) {
	n.withLock(func() {
		delete(n.frozen, host)
		for c := range n.conns {
			c.notify()
		}
	})
}

// reset resets both ends of the matching connections and reports whether there were any.
func (n *Network) reset(match func(*conn) bool) (found bool) {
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

// Crash closes the listeners and connections of host. Its peers see a reset only if sendReset is true.
func (n *Network) Crash(host string, sendReset bool) {
	n.withLock(func() {
		for addr, l := range n.listeners {
			if strings.HasPrefix(addr, host+":") {
				l.end()
			}
		}
		for c := range n.conns {
			if c.from == host && !sendReset {
				c.end(syscall.ECONNRESET)
				c.lost = true
				c.peer.lost = true
			}
		}
	})
	if sendReset {
		n.Reset(host)
	}
}

// Listen panics if the address is in use: a process that stops or fails to start must close its listeners.
func (n *Network) Listen(address string) net.Listener {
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

// Dialer returns the function with which the host from connects to an address.
func (n *Network) Dialer(from string) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, address string) (net.Conn, error) { return n.dial(ctx, from, address) }
}

// dial waits until the hosts are connected, then takes one round trip to connect.
func (n *Network) dial(ctx context.Context, from, address string) (net.Conn, error) {
	to, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	for tries := 0; ; tries++ {
		n.mu.Lock()
		if other := n.alias[to]; other != "" && other != from {
			n.misrouted.Add(1)
			to = other
			address = net.JoinHostPort(other, port)
		}
		connected := n.connected(from, to) && !n.firewalled[to]
		wait := n.delay(from, to) + n.delay(to, from)
		if !connected {
			wait = 50 * time.Millisecond // retry interval
			if tries == 0 {
				n.dropped.Add(1)
			}
		}
		n.mu.Unlock()
		select {
		case <-time.After(wait):
		case <-ctx.Done():
			return nil, fmt.Errorf("dial %s: %w", address, ctx.Err())
		}
		if connected {
			return n.connect(from, to, address)
		}
	}
}

func (n *Network) connect(from, to, address string) (net.Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.listeners[address]
	accepting := l != nil && l.open.Err() == nil && len(l.queue) < cap(l.queue)
	if !accepting || n.refused[link{from, to}] {
		return nil, fmt.Errorf("dial %s: %w", address, syscall.ECONNREFUSED)
	}
	near := &conn{net: n, from: from, to: to, wake: make(chan struct{}, 1), timer: time.NewTimer(0)}
	far := &conn{net: n, from: to, to: from, wake: make(chan struct{}, 1), timer: time.NewTimer(0), peer: near, accepted: true}
	near.peer = far
	n.conns[near] = struct{}{}
	n.conns[far] = struct{}{}
	l.queue <- far
	return near, nil
}

// delay returns a random one-way delay. The caller must hold n.mu.
func (n *Network) delay(from, to string) time.Duration {
	d := n.latency + n.upTo(n.latency)
	if by := n.slow[link{from, to}]; by > 0 {
		d += by/2 + n.upTo(by)
	}
	return d
}

func (n *Network) upTo(d time.Duration) time.Duration {
	return time.Duration(n.random.Int64N(int64(d)))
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

package cluster

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// requestTime is how long a request takes. Without it, virtual time would stand still while nodes exchange messages.
const requestTime = time.Millisecond

// link identifies the dialing and the listening end of a connection by their addresses.
type link struct{ from, to string }

// network connects the nodes of a test in memory.
type network struct {
	writes atomic.Int64 // by the dialing ends

	mu        sync.Mutex
	listeners map[string]*listener
	conns     map[net.Conn]link // includes closed ones
	cut       map[string]bool   // addresses that are cut off from all others
	broken    map[link]bool
}

func newNetwork() *network {
	return &network{listeners: map[string]*listener{}, conns: map[net.Conn]link{}, cut: map[string]bool{}, broken: map[link]bool{}}
}

type listener struct {
	accepted chan net.Conn
	closed   context.Context
	close    context.CancelFunc
}

func (l *listener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.accepted:
		return conn, nil
	case <-l.closed.Done():
		return nil, net.ErrClosed
	}
}

func (l *listener) Close() error   { l.close(); return nil }
func (l *listener) Addr() net.Addr { return &net.TCPAddr{} }

func (n *network) listen(address string) net.Listener {
	n.mu.Lock()
	defer n.mu.Unlock()
	l := &listener{accepted: make(chan net.Conn)}
	l.closed, l.close = context.WithCancel(context.Background())
	n.listeners[address] = l
	return l
}

func (n *network) dial(ctx context.Context, ends link) (net.Conn, error) {
	client, server := net.Pipe()
	n.mu.Lock()
	l := n.listeners[ends.to]
	cut := n.cut[ends.from] || n.cut[ends.to] || n.broken[ends]
	n.conns[client] = ends
	n.mu.Unlock()
	switch {
	case cut:
		return nil, errors.New("cut off by the test")
	case l == nil:
		return nil, syscall.ECONNREFUSED
	}
	select {
	case l.accepted <- server:
		return slowConn{client, &n.writes}, nil
	case <-l.closed.Done():
		return nil, syscall.ECONNREFUSED
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

type slowConn struct {
	net.Conn
	writes *atomic.Int64
}

func (c slowConn) Write(p []byte) (int, error) {
	c.writes.Add(1)
	<-time.After(requestTime)
	return c.Conn.Write(p)
}

// SetDeadline succeeds even if the other end has closed, as with TCP.
func (c slowConn) SetDeadline(t time.Time) error {
	_ = c.Conn.SetDeadline(t)
	return nil
}

// isolate partitions a node from the others, or reconnects it.
func (n *network) isolate(node *testNode, cut bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cut[node.address] = cut
	for conn, ends := range n.conns {
		if n.cut[ends.from] || n.cut[ends.to] {
			conn.Close()
		}
	}
}

// separate partitions two nodes from each other. Both still reach the other nodes.
func (n *network) separate(a, b *testNode) {
	n.mu.Lock()
	n.broken[link{a.address, b.address}] = true
	n.broken[link{b.address, a.address}] = true
	n.mu.Unlock()
	n.reset(a, b)
	n.reset(b, a)
}

// reset closes the connections that one node has opened to another.
func (n *network) reset(from, to *testNode) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for conn, ends := range n.conns {
		if ends == (link{from.address, to.address}) {
			conn.Close()
		}
	}
}

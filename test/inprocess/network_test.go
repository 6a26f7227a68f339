package inprocess

import (
	"context"
	"fmt"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// linkMode is how a link treats traffic. A higher mode takes precedence.
type linkMode int

const (
	pass linkMode = iota
	// blackhole drops bytes but keeps connections open. New connections wait. Connections that lost bytes are
	// closed when the blackhole ends.
	blackhole
	// refuse closes existing connections and refuses new ones.
	refuse
)

// link is the connections that a process opens to an address.
type link struct{ from, to string }

// anyProcess as link.from matches all processes.
const anyProcess = ""

// network opens TCP connections and injects faults at their dialing end.
type network struct {
	mu    sync.Mutex // guards the maps, and linkConn.lost
	modes map[link]linkMode
	conns map[*linkConn]bool
}

// set changes the mode of existing and new connections.
func (n *network) set(from, to string, mode linkMode) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.modes[link{from, to}] = mode
	for c := range n.conns {
		if mode := n.modeLocked(c.link); mode == refuse || mode == pass && c.lost {
			_ = c.Conn.Close()
			delete(n.conns, c)
		}
	}
}

func (n *network) modeLocked(l link) linkMode {
	return max(n.modes[l], n.modes[link{anyProcess, l.to}])
}

// dialer returns the dial function of a process.
func (n *network) dialer(from string) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, to string) (net.Conn, error) {
		for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
			if c, err := n.tryDial(link{from, to}); c != nil || err != nil {
				return c, err
			}
		}
		return nil, ctx.Err()
	}
}

// tryDial returns neither a connection nor an error during a blackhole.
func (n *network) tryDial(l link) (net.Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	switch n.modeLocked(l) {
	case blackhole:
		return nil, nil
	case refuse:
		return nil, syscall.ECONNREFUSED
	}
	conn, err := net.Dial("tcp", l.to)
	if err != nil {
		return nil, err
	}
	c := &linkConn{Conn: conn, network: n, link: l}
	n.conns[c] = true
	return c, nil
}

// linkConn is a connection that drops all bytes from the first one that meets a blackhole.
type linkConn struct {
	net.Conn
	network *network
	link    link
	lost    bool
}

func (c *linkConn) drops() bool {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	c.lost = c.lost || c.network.modeLocked(c.link) == blackhole
	return c.lost
}

func (c *linkConn) Read(p []byte) (int, error) {
	for {
		if n, err := c.Conn.Read(p); err != nil || !c.drops() {
			return n, err
		}
	}
}

func (c *linkConn) Write(p []byte) (int, error) {
	if c.drops() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

var hosts atomic.Uint32

// freeAddress returns an address where nothing listens. On Linux each one has its own loopback IP, so that
// parallel tests cannot take the port while a process restarts.
func (env *testEnv) freeAddress() string {
	host := "127.0.0.1"
	if n := hosts.Add(1); runtime.GOOS == "linux" {
		host = fmt.Sprintf("127.1.%d.%d", n/250, 1+n%250)
	}
	l := env.listen(host + ":0")
	defer l.Close()
	return l.Addr().String()
}

// listen retries, because an outgoing connection may be using the port.
func (env *testEnv) listen(address string) (l net.Listener) {
	env.t.Helper()
	env.eventually(address+" is free", func() bool {
		l, _ = net.Listen("tcp", address)
		return l != nil
	})
	return l
}

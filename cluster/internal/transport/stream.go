package transport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/internal/retry"
)

// keepAlive detects dead peers on incoming connections. Raft sets deadlines only on outgoing ones.
var keepAlive = net.KeepAliveConfig{Enable: true, Idle: time.Second, Interval: time.Second, Count: 2}

// streamLayer provides Raft with connections that have passed the handshake. It tracks all of them, so that
// Close unblocks every RPC.
type streamLayer struct {
	Config
	self     string   // member id
	hellos   sync.Map // the latest hello of each accepted member, by member id
	accepted chan net.Conn
	// Close cancels ctx. This aborts dials that hang in a partition and would block Raft's shutdown.
	ctx    context.Context
	cancel context.CancelFunc
	tasks  sync.WaitGroup
	limits *limit.Conns

	mu       sync.Mutex                    // guards the fields below
	conns    []*peerConn                   // those that are open
	refusals map[refusedPeer]refusalRecord // the latest between this node and each peer
}

// streamAddr is the advertised address, which may differ from the listener's.
type streamAddr string

func (a streamAddr) Network() string { return "tcp" }
func (a streamAddr) String() string  { return string(a) }

// listen accepts connections and performs their handshakes concurrently.
func (l *streamLayer) listen() {
	for l.ctx.Err() == nil {
		switch conn, err := l.Listener.Accept(); {
		case errors.Is(err, net.ErrClosed):
			return
		case err != nil: // possibly temporary, such as running out of file descriptors
			l.Logger.Warn("cannot accept a connection", "error", err)
			_ = retry.Sleep(l.ctx, 50*time.Millisecond)
		default:
			l.tasks.Go(func() {
				if err := l.handleIncoming(conn); err != nil {
					l.Logger.Debug("handshake failed", "address", conn.RemoteAddr().String(), "error", err)
				}
			})
		}
	}
}

func (l *streamLayer) handleIncoming(raw net.Conn) error {
	limited := l.limits.Track(raw)
	conn, err := l.secure(limited, false, time.Now().Add(l.Timeout))
	if err != nil {
		return err
	}
	peer, err := l.acceptHandshake(conn)
	if err != nil || peer.Probe {
		return errors.Join(err, conn.Close())
	}
	limited.Authenticate(peer.Node)
	select {
	case l.accepted <- conn:
	case <-l.ctx.Done():
	}
	return nil
}

// Accept implements net.Listener.
func (l *streamLayer) Accept() (net.Conn, error) {
	select {
	case conn := <-l.accepted:
		return conn, nil
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Addr returns the advertised address.
func (l *streamLayer) Addr() net.Addr { return streamAddr(l.Address) }

// ServerAddr implements raft.ServerAddressProvider. Raft pools connections and records votes by address, which
// is wrong once an address passes to another node. So Raft gets the member id as the address.
func (l *streamLayer) ServerAddr(id raft.ServerID) (raft.ServerAddress, error) {
	return raft.ServerAddress(id), nil
}

// Dial implements raft.StreamLayer.
func (l *streamLayer) Dial(id raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	return l.dialMember(string(id), timeout, false)
}

// dialMember tries each address of a member for up to timeout. If all fail, it returns the error of the first.
func (l *streamLayer) dialMember(id string, timeout time.Duration, probe bool) (net.Conn, error) {
	var first error
	for _, address := range l.Addresses(id) {
		conn, err := l.dial(id, address, timeout, probe)
		if err == nil {
			return conn, nil
		}
		first = cmp.Or(first, err)
	}
	return nil, cmp.Or(first, fmt.Errorf("no address of %s is known", id))
}

func (l *streamLayer) dial(id, address string, timeout time.Duration, probe bool) (net.Conn, error) {
	deadline := time.Now().Add(timeout)
	ctx, cancel := context.WithDeadline(l.ctx, deadline)
	defer cancel()
	raw, err := l.Config.Dial(ctx, address)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", address, err)
	}
	conn, err := l.secure(raw, true, deadline)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", address, err)
	}
	if err := l.dialHandshake(conn, id, address, probe); err != nil {
		if !errors.As(err, new(*RefusedError)) {
			err = fmt.Errorf("handshake with %s: %w", address, err)
		}
		return nil, errors.Join(err, conn.Close())
	}
	return conn, nil
}

// secure sets the deadline for both handshakes, performs the TLS handshake if TLS is on, and tracks the connection.
// On error it closes raw.
func (l *streamLayer) secure(raw net.Conn, dialed bool, deadline time.Time) (_ *peerConn, err error) {
	socket := raw
	if limited, ok := raw.(*limit.Conn); ok {
		socket = limited.NetConn()
	}
	if tcp, ok := socket.(*net.TCPConn); ok {
		if err := tcp.SetKeepAliveConfig(keepAlive); err != nil {
			return nil, errors.Join(err, raw.Close())
		}
	}
	if err := raw.SetDeadline(deadline); err != nil {
		return nil, errors.Join(err, raw.Close())
	}
	c := &peerConn{Conn: raw, layer: l, dialed: dialed}
	if l.Secure != nil {
		defer context.AfterFunc(l.ctx, func() { _ = raw.Close() })()
		if c.Conn, c.certified, err = l.Secure(raw, dialed); err != nil {
			return nil, fmt.Errorf("TLS handshake: %w", err)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ctx.Err() != nil { // Close may have read conns already
		return nil, errors.Join(net.ErrClosed, c.Conn.Close())
	}
	l.conns = append(l.conns, c)
	return c, nil
}

// untrack removes c. If it was the last incoming connection from a peer, untrack returns the peer's id.
func (l *streamLayer) untrack(c *peerConn) (lost string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.conns = slices.DeleteFunc(l.conns, func(open *peerConn) bool { return open == c })
	if !c.incoming || slices.ContainsFunc(l.conns, func(open *peerConn) bool { return open.incoming && open.peer == c.peer }) {
		return ""
	}
	return c.peer
}

// openConns returns the open connections, each with the member id of its peer, or "" during the handshake.
func (l *streamLayer) openConns() map[*peerConn]string {
	l.mu.Lock()
	defer l.mu.Unlock()
	open := map[*peerConn]string{}
	for _, c := range l.conns {
		open[c] = c.peer
	}
	return open
}

// peerConn is a connection that closes with its layer.
type peerConn struct {
	net.Conn
	layer     *streamLayer
	dialed    bool      // by this node
	certified string    // the node in the peer's certificate; "" without TLS
	closeOnce sync.Once // Raft's transport closes some connections twice

	// A successful handshake sets these fields. layer.mu guards them.
	peer     string // member id
	incoming bool   // the peer has dialed it to send RPCs
}

// readPeerHello reads a hello and checks that it names the same node as the peer's certificate.
func (c *peerConn) readPeerHello() (hello, error) {
	h, err := readHello(c)
	if err == nil && c.certified != "" && h.Node != c.certified {
		return hello{}, fmt.Errorf("receive hello: it names node %q, but the certificate names %q", h.Node, c.certified)
	}
	return h, err
}

// Close calls OnLost if c was the last incoming connection from its peer, unless the layer is closing.
func (c *peerConn) Close() (err error) {
	c.closeOnce.Do(func() {
		err = c.Conn.Close()
		if lost := c.layer.untrack(c); lost != "" && c.layer.ctx.Err() == nil {
			c.layer.OnLost(lost)
		}
	})
	return err
}

// Close stops listening, closes every connection and waits for the handshakes.
func (l *streamLayer) Close() error {
	err := l.Listener.Close() // first: a peer that loses its connections checks whether it can dial again
	l.cancel()
	for conn := range l.openConns() {
		_ = conn.Close() // fails if a limit or a revocation has closed the socket
	}
	l.tasks.Wait()
	return err
}

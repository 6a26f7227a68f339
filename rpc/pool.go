package rpc

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc/connectivity"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/concordat-tx/concordat/rpc/auth"
)

// connectTimeout limits the wait in Ready. On a local network, connecting takes milliseconds unless a SYN is lost.
const connectTimeout = 500 * time.Millisecond

// ErrConnecting is wrapped by the error that Ready returns while a connection attempt is still in progress.
var ErrConnecting = errors.New("did not accept a connection")

// Pool keeps one connection per address and expected identity, and replaces one that its user has closed.
// It is safe for concurrent use.
type Pool struct {
	dial DialFunc

	mu    sync.Mutex       // guards conns
	conns map[target]*Conn // nil after Close
}

type target struct {
	addr string
	peer auth.Identity
}

// NewPool returns an empty pool that creates its connections with dial.
func NewPool(dial DialFunc) *Pool {
	return &Pool{dial: dial, conns: make(map[target]*Conn)}
}

// Get returns the connection to addr, whatever its state. It does not block.
func (p *Pool) Get(addr string, peer auth.Identity) (*Conn, error) {
	return p.get(target{addr, peer}, false)
}

// Redial is like Get, but a connection whose last dial failed dials again immediately.
func (p *Pool) Redial(addr string, peer auth.Identity) (*Conn, error) {
	return p.get(target{addr, peer}, true)
}

// get returns the connection to t. With redial, it replaces a connection whose last dial failed: a new
// connection dials immediately, whereas a failed one waits for its backoff.
func (p *Pool) get(t target, redial bool) (*Conn, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.conns == nil {
		return nil, Errorf(ReasonUnreachable, "the client is closed")
	}
	if old := p.conns[t]; old != nil && old.GetState() != connectivity.Shutdown {
		failed := redial && old.GetState() == connectivity.TransientFailure
		// Redial a dead node at most once per dialBackoffBase, however many callers there are.
		if !failed || time.Since(old.created) < dialBackoffBase {
			return old, nil
		}
		_ = old.Close() // not connected, so no call is affected
	}
	conn, err := p.dial(t.addr, t.peer)
	if err != nil {
		delete(p.conns, t)
		return nil, err
	}
	p.conns[t] = conn
	return conn, nil
}

// Ready returns an established connection to addr, or UNREACHABLE. This lets the caller distinguish a request that
// was never sent from a lost response; gRPC reports both as UNAVAILABLE.
func (p *Pool) Ready(ctx context.Context, addr string, peer auth.Identity) (*Conn, error) {
	conn, err := p.Redial(addr, peer)
	if err != nil {
		return nil, err
	}
	wait, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	for {
		state := conn.GetState()
		switch state {
		case connectivity.Ready:
			return conn, nil
		case connectivity.TransientFailure:
			return nil, Errorf(ReasonUnreachable, "%s cannot be reached: %w", addr, dialFailure(wait, conn))
		case connectivity.Shutdown:
			return nil, Errorf(ReasonUnreachable, "%s cannot be reached: its connection was closed", addr)
		case connectivity.Idle:
			conn.Connect()
		}
		if conn.WaitForStateChange(wait, state) {
			continue
		}
		if err := ctx.Err(); err != nil {
			return nil, Errorf(ReasonUnreachable, "%s was not reached in time: %w", addr, err)
		}
		return nil, Errorf(ReasonUnreachable, "%s %w within %s", addr, ErrConnecting, connectTimeout)
	}
}

// dialFailure returns the error of the last dial. gRPC reveals it only by failing a call, which it does not send.
func dialFailure(ctx context.Context, conn *Conn) error {
	if _, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{}); err != nil {
		if rejected := conn.Rejected(); rejected != nil {
			return fmt.Errorf("TLS handshake: %w", rejected)
		}
		return errors.New(dialCause(status.Convert(err).Message()))
	}
	return errors.New("the connection failed and has since recovered")
}

// Close closes all connections. Get and Ready fail afterwards.
func (p *Pool) Close() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	var errs []error
	for _, c := range p.conns {
		if c.GetState() != connectivity.Shutdown {
			errs = append(errs, c.Close())
		}
	}
	p.conns = nil
	return errors.Join(errs...)
}

package postgres

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
)

// While a system catalog is locked, a login hangs in the server. No timeout or cancel request applies to it yet, and it
// does not notice that its client has left. An agent that kept retrying would soon occupy every connection slot (P17).
//
// The agent therefore watches the logins that it has abandoned until the server closes them. Each one beyond
// toleratedHungLogins doubles the pause between attempts, so that a whole day adds fewer than 20. It never stops
// trying, because a proxy may route the next attempt to another server.
const toleratedHungLogins = 4

// hungLoginsByDatabase has a *hungLogins for each address and database. It is global, because the logins of an Open
// that has failed stay in the server too.
var hungLoginsByDatabase sync.Map

type hungLogins struct {
	count atomic.Int32

	mu          sync.Mutex // guards lastAttempt
	lastAttempt time.Time
}

// allowAttempt returns an error if it is too early for another login.
func (h *hungLogins) allowAttempt() error {
	h.mu.Lock()
	defer h.mu.Unlock()

	const maxDoublings = 20
	n := h.count.Load()
	if excess := n - toleratedHungLogins; excess > 0 && time.Since(h.lastAttempt) < time.Second<<min(excess, maxDoublings) {
		return fmt.Errorf("%d earlier logins still hang in the server: look in pg_locks for a statement that waits to lock a system catalog", n)
	}
	h.lastAttempt = time.Now()
	return nil
}

// limitHungLogins wraps dial with the backoff described at toleratedHungLogins. The connections' configuration needs
// notingLogin too.
func limitHungLogins(dial sqlbranch.DialFunc, database string) sqlbranch.DialFunc {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		stored, _ := hungLoginsByDatabase.LoadOrStore(address+"/"+database, &hungLogins{})
		hung := stored.(*hungLogins)
		if err := hung.allowAttempt(); err != nil {
			return nil, err
		}

		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return &loginConn{Conn: conn, hung: hung}, nil
	}
}

// notingLogin tells a loginConn that its login has succeeded, and then calls next, which may be nil.
func notingLogin(next pgconn.ValidateConnectFunc) pgconn.ValidateConnectFunc {
	return func(ctx context.Context, session *pgconn.PgConn) error {
		for conn := session.Conn(); ; {
			switch layer := conn.(type) {
			case interface{ NetConn() net.Conn }: // TLS, or sqlbranch.Sockets
				conn = layer.NetConn()
				continue
			case *loginConn:
				layer.loggedIn.Store(true)
			}
			if next == nil {
				return nil
			}
			return next(ctx, session)
		}
	}
}

// loginConn is a connection that counts as a hung login if it is closed after a timeout in the middle of its login.
// One that has received nothing does not count: its server may be dead, and must not delay a failover.
type loginConn struct {
	net.Conn
	hung *hungLogins

	answered, timedOut, loggedIn, closed atomic.Bool
}

func (c *loginConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.answered.Store(true)
	}
	c.timedOut.Store(errors.Is(err, os.ErrDeadlineExceeded))
	return n, err
}

func (c *loginConn) Close() error {
	if c.closed.Swap(true) {
		return net.ErrClosed
	}
	socket, canHalfClose := c.Conn.(interface{ CloseWrite() error })
	if hangs := c.answered.Load() && c.timedOut.Load() && !c.loggedIn.Load(); !hangs || !canHalfClose {
		return c.Conn.Close()
	}

	c.hung.count.Add(1)
	go func() {
		defer c.hung.count.Add(-1)
		defer c.Conn.Close()

		// The driver may still set a deadline. TCP keepalives end the wait if the server's machine is gone.
		for err := os.ErrDeadlineExceeded; errors.Is(err, os.ErrDeadlineExceeded); {
			_ = c.SetDeadline(time.Time{})
			_, err = io.Copy(io.Discard, c.Conn)
		}
	}()
	return socket.CloseWrite() // the server ends the session when it reads that
}

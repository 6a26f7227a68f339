package failover

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// address is a name for a database server that can move to another one, like a DNS name or a load balancer.
// It is a TCP proxy.
type address struct {
	listener net.Listener
	// filter, if set, sees what clients send. If it returns false, the connection is closed instead.
	filter atomic.Pointer[func(message []byte) bool]

	mu             sync.Mutex
	server         string
	lastConnection time.Time
	current        context.Context // its end closes the connections that were made during it
	end            context.CancelFunc
}

func newAddress(t testing.TB, server string) *address {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	a := &address{listener: listener, server: server}
	a.current, a.end = context.WithCancel(context.Background())
	t.Cleanup(func() {
		_ = listener.Close()
		a.disconnect()
	})

	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go a.serve(client)
		}
	}()
	return a
}

func (a *address) String() string { return a.listener.Addr().String() }

// move sends new connections to another server. Open ones stay where they are.
func (a *address) move(server string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.server = server
}

// disconnect closes the open connections.
func (a *address) disconnect() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.end()
	a.current, a.end = context.WithCancel(context.Background())
}

func (a *address) sinceLastConnection() time.Duration {
	a.mu.Lock()
	defer a.mu.Unlock()
	return time.Since(a.lastConnection)
}

func (a *address) serve(client net.Conn) {
	defer client.Close()
	a.mu.Lock()
	target := a.server
	current := a.current
	a.lastConnection = time.Now()
	a.mu.Unlock()

	server, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer server.Close()
	defer context.AfterFunc(current, func() { _, _ = client.Close(), server.Close() })()

	go forward(client, server, func([]byte) bool { return true })
	forward(server, client, func(message []byte) bool {
		filter := a.filter.Load()
		return filter == nil || (*filter)(message)
	})
}

func forward(to, from net.Conn, passes func([]byte) bool) {
	defer to.Close()
	for buffer := make([]byte, 32<<10); ; {
		n, err := from.Read(buffer)
		if err != nil || !passes(buffer[:n]) {
			return
		}
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}

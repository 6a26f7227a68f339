package limit

import (
	"crypto/tls"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/concordat-tx/concordat/rpc/auth"
)

// connFrom is a connection from the address 10.0.0.host.
type connFrom struct {
	net.Conn
	host byte
}

func (c connFrom) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, c.host)} }

// abandoning closes the connection when the server responds.
type abandoning struct{ net.Conn }

func (c abandoning) Read(p []byte) (int, error) {
	_, _ = c.Conn.Read(p)
	_ = c.Close()
	return 0, net.ErrClosed
}

func TestAbandonedHandshakes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca, _ := auth.NewCA()
		node, err := ca.Issue(auth.Request{Identity: auth.Node.Named("n1")})
		if err != nil {
			t.Fatal(err)
		}
		port := NewConns()
		foreign := &tls.Config{InsecureSkipVerify: true, Certificates: node.TLSConfig().Certificates}
		connect := func(host byte, handshake func(net.Conn)) (time.Duration, error) {
			server, client := net.Pipe()
			go handshake(client)
			start := time.Now()
			_, _, err := node.SecureRaft(port.Track(connFrom{server, host}), false)
			return time.Since(start), err
		}
		var answered atomic.Int64
		var flood sync.WaitGroup
		defer flood.Wait()
		for range 500 {
			flood.Go(func() {
				_, _ = connect(1, func(c net.Conn) { _ = tls.Client(abandoning{c}, foreign).Handshake() })
				answered.Add(1)
			})
		}
		<-time.After(time.Second - 1)
		if n := answered.Load(); n != 40 {
			t.Errorf("%d abandoned handshakes were answered in a second, want 40", n)
		}
		expect := func(who string, host byte, limit time.Duration, handshake func(net.Conn)) {
			if took, err := connect(host, handshake); err != nil || took > limit {
				t.Errorf("%s waited %s: %v", who, took, err)
			}
		}
		library := func(c net.Conn) { _ = tls.Client(c, foreign).Handshake() }
		expect("a node at the attacker's address", 1, 0, func(c net.Conn) { _, _, _ = node.SecureRaft(c, true) })
		for range 2 * handshakeSlots {
			expect("a client at another address", 2, 0, library)
		}
		expect("a new client behind the abandoned handshakes", 1, slotTime, library)
	})
}

package rpc

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
)

// slowConn cannot be read before a certain time.
type slowConn struct {
	net.Conn
	readable time.Time
}

func (c slowConn) Read(b []byte) (int, error) {
	time.Sleep(time.Until(c.readable))
	return c.Conn.Read(b)
}

// On a slow link, dial and handshake together exceed dialTimeout. The connection must still be established.
func TestSlowHandshakeConnects(t *testing.T) {
	withServer(t, func(f *fixture) {
		const delay = 900 * time.Millisecond
		f.conn = mustDial(f.T, "far.example:7001", WithDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			time.Sleep(delay)
			c, err := f.listener.DialContext(ctx)
			return slowConn{c, time.Now().Add(delay)}, err
		}))
		f.expect("fine", codes.OK)
	})
}

// An unanswered dial times out quickly, so that a healed partition is detected quickly.
func TestUnansweredDialTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dials := make(chan time.Time, 16)
		mustDial(t, "silent.example:7001", WithDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			dials <- time.Now()
			<-ctx.Done()
			return nil, ctx.Err()
		})).Connect()
		if first, second := <-dials, <-dials; second.Sub(first) > 1500*time.Millisecond {
			t.Errorf("dialled again after %s", second.Sub(first))
		}
	})
}

func TestDialRejectsInvalidAddress(t *testing.T) {
	for _, addr := range []string{"", "host", ":7001", "host:", "host:0", "host:70000", "unix:/tmp/x", "dns:///host:1", "host:http"} {
		if _, err := Dial(addr); ReasonOf(err) != ReasonInvalidArgument {
			t.Errorf("%q: got %v", addr, err)
		}
	}
}

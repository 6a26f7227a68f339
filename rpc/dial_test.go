package rpc

import (
	"context"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/test/bufconn"
)

// slowConn delays its first read.
type slowConn struct {
	net.Conn
	first sync.Once
	delay time.Duration
}

func (f *slowConn) Read(b []byte) (int, error) {
	f.first.Do(func() { time.Sleep(f.delay) }) // virtual time
	return f.Conn.Read(b)
}

// On a slow link, dial and handshake together exceed dialTimeout. The connection must still be established.
func TestSlowHandshakeConnects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		listener := bufconn.Listen(1 << 16)
		server := grpc.NewServer()
		healthpb.RegisterHealthServer(server, health.NewServer())
		done := make(chan error, 1)
		go func() { done <- server.Serve(listener) }()
		conn, err := Dial("far.example:7001", WithDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			select {
			case <-time.After(900 * time.Millisecond):
			case <-ctx.Done():
				return nil, ctx.Err()
			}
			c, err := listener.DialContext(ctx)
			if err != nil {
				return nil, err
			}
			return &slowConn{Conn: c, delay: 900 * time.Millisecond}, nil
		}))
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		if _, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.WaitForReady(true)); err != nil {
			t.Error(err)
		}
		_ = conn.Close()
		server.Stop()
		time.Sleep(time.Second) // let a delayed read return
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// An unanswered dial times out quickly, so that a healed partition is detected quickly.
func TestUnansweredDialTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dials := make(chan time.Time, 16)
		conn, err := Dial("silent.example:7001", WithDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			dials <- time.Now()
			<-ctx.Done()
			return nil, ctx.Err()
		}))
		if err != nil {
			t.Fatal(err)
		}
		conn.Connect()
		first, second := <-dials, <-dials
		if took := second.Sub(first); took > 1500*time.Millisecond {
			t.Errorf("dialled again after %s", took)
		}
		_ = conn.Close()
	})
}

package rpc

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func dialConn(t testing.TB, address string, opts ...DialOption) *Conn {
	t.Helper()
	conn, err := Dial(address, opts...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// begin asks an echo, and counts how often done is called.
func begin(t testing.TB, c *Conn, payload string, timeout time.Duration) (reply *pb.PrepareResponse, ended chan error, forget func()) {
	t.Helper()
	reply, ended = &pb.PrepareResponse{}, make(chan error, 1)
	var calls atomic.Int64
	forget = c.InvokeAsync(pb.Participant_Prepare_FullMethodName, &pb.PrepareRequest{Payload: []byte(payload)}, reply, timeout, func(err error) {
		if n := calls.Add(1); n > 1 {
			t.Errorf("done is called %d times", n)
			return
		}
		ended <- err
	})
	return reply, ended, forget
}

// callEcho starts a call and waits for its error.
func callEcho(t testing.TB, c *Conn, payload string, timeout time.Duration) error {
	_, ended, _ := begin(t, c, payload, timeout)
	return <-ended
}

// ways are the ways that a call of Begin may take: over a stream, to a server that
// has none, and past an interceptor.
func ways(t *testing.T, run func(t *testing.T, e *echo, c *Conn, carried bool)) {
	t.Run("carried", func(t *testing.T) {
		e, _, address := serveEcho(t)
		run(t, e, dialConn(t, address), true)
	})
	t.Run("plain", func(t *testing.T) {
		e, address := servePlain(t)
		run(t, e, dialConn(t, address), false)
	})
	t.Run("intercepted", func(t *testing.T) {
		e, _, address := serveEcho(t)
		var seen atomic.Int64
		run(t, e, dialConn(t, address, WithInterceptor(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			seen.Add(1)
			return invoke(ctx, method, req, reply, cc, opts...)
		}), func(d *dialConfig) { d.threshold = 1 << 30 }), false)
		if seen.Load() == 0 {
			t.Error("the interceptor saw no call")
		}
	})
}

// What is begun ends as a unary call does, once, with its own answer.
func TestBegin(t *testing.T) {
	ways(t, func(t *testing.T, e *echo, c *Conn, carried bool) {
		var all sync.WaitGroup
		for n := range 200 {
			all.Go(func() {
				payload := fmt.Sprintf("%d %s", n, strings.Repeat("x", n*n))
				reply, ended, forget := begin(t, c, payload, time.Minute)
				if err := <-ended; err != nil || string(reply.GetResult()) != payload {
					t.Errorf("asked %.20q, was answered %.20q, %v", payload, reply.GetResult(), err)
				}
				forget() // means nothing any more
				forget()
			})
		}
		all.Wait()
		if n := e.carried.Load(); carried && n != 200 || !carried && n != 0 {
			t.Errorf("%d calls were carried", n)
		}
		if err := callEcho(t, c, "large", 0); err == nil {
			t.Error("an answer that is too large came")
		}
		if err := callEcho(t, c, strings.Repeat("x", MaxRequestBytes), 0); status.Code(err) != codes.ResourceExhausted {
			t.Errorf("a request that is too large comes to %v", err)
		}
		if err := callEcho(t, c, "wait", time.Millisecond); status.Code(err) != codes.DeadlineExceeded {
			t.Errorf("a call without time comes to %v", err)
		}
		if carried { // a plain one may never leave
			if gone := <-e.gone; gone != context.DeadlineExceeded {
				t.Errorf("the callee was told %v", gone)
			}
		}
		if err := callEcho(t, c, "fail", 0); status.Code(err) != codes.ResourceExhausted && status.Code(err) != codes.Unknown {
			t.Errorf("a refused call comes to %v", err)
		}
		if n := c.mux.InFlight.Load(); n != 0 {
			t.Errorf("%d calls are under way after all have ended", n)
		}
	})
}

// A call that is forgotten ends as cancelled at both ends.
func TestForget(t *testing.T) {
	ways(t, func(t *testing.T, e *echo, c *Conn, _ bool) {
		_, ended, forget := begin(t, c, "wait", 0)
		await(t, func() bool { return e.underway.Load() == 1 })
		forget()
		if err := <-ended; status.Code(err) != codes.Canceled {
			t.Errorf("a forgotten call comes to %v", err)
		}
		if gone := <-e.gone; gone != context.Canceled {
			t.Errorf("the callee was told %v", gone)
		}
		// At whatever moment: done is called once (see begin).
		var all sync.WaitGroup
		for n := range 200 {
			all.Go(func() {
				_, ended, forget := begin(t, c, "fine", 0)
				for range n * 20 {
					select {
					case err := <-ended:
						ended <- err
					default:
					}
				}
				forget()
				if err := <-ended; err != nil && status.Code(err) != codes.Canceled {
					t.Error(err)
				}
			})
		}
		all.Wait()
	})
}

// A connection that is lost ends what is under way on it, and what is begun where no process listens ends as well.
func TestBegunCallsEndWithTheConnection(t *testing.T) {
	e, s, address := serveEcho(t)
	c := dialConn(t, address)
	_, ended, forget := begin(t, c, "wait", 0)
	await(t, func() bool { return e.underway.Load() == 1 })
	s.Server.Stop()
	if err := <-ended; status.Code(err) != codes.Unavailable {
		t.Errorf("a call on a lost connection comes to %v", err)
	}
	forget()
	if err := callEcho(t, c, "fine", 0); status.Code(err) != codes.Unavailable {
		t.Errorf("a call to no process comes to %v", err)
	}
	_ = c.Close()
	if err := callEcho(t, c, "fine", 0); err == nil {
		t.Error("a call on a closed connection was answered")
	}
}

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

// startEcho starts a call to an echo server and checks that done is called at most once.
func startEcho(t testing.TB, c *Conn, payload string, timeout time.Duration) (reply *pb.PrepareResponse, done chan error, cancel func()) {
	t.Helper()
	reply, done = &pb.PrepareResponse{}, make(chan error, 1)
	var calls atomic.Int64
	cancel = c.InvokeAsync(pb.Participant_Prepare_FullMethodName, &pb.PrepareRequest{Payload: []byte(payload)}, reply, timeout, func(err error) {
		if n := calls.Add(1); n > 1 {
			t.Errorf("done is called %d times", n)
			return
		}
		done <- err
	})
	return reply, done, cancel
}

// callEcho starts a call and waits for its error.
func callEcho(t testing.TB, c *Conn, payload string, timeout time.Duration) error {
	_, done, _ := startEcho(t, c, payload, timeout)
	return <-done
}

// forEachPath runs a test on each path of InvokeAsync: multiplexed, to a server without Carry, and intercepted.
func forEachPath(t *testing.T, run func(t *testing.T, e *echo, c *Conn, multiplexed bool)) {
	t.Run("multiplexed", func(t *testing.T) {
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

// An asynchronous call completes exactly once, with the same result as a unary call.
func TestInvokeAsync(t *testing.T) {
	forEachPath(t, func(t *testing.T, e *echo, c *Conn, multiplexed bool) {
		var all sync.WaitGroup
		for n := range 200 {
			all.Go(func() {
				payload := fmt.Sprintf("%d %s", n, strings.Repeat("x", n*n))
				reply, done, cancel := startEcho(t, c, payload, time.Minute)
				if err := <-done; err != nil || string(reply.GetResult()) != payload {
					t.Errorf("sent %.20q, got %.20q, %v", payload, reply.GetResult(), err)
				}
				cancel() // no effect after completion
				cancel()
			})
		}
		all.Wait()
		if n := e.multiplexed.Load(); multiplexed && n != 200 || !multiplexed && n != 0 {
			t.Errorf("%d calls were multiplexed", n)
		}
		if err := callEcho(t, c, "large", 0); err == nil {
			t.Error("an oversized response was delivered")
		}
		if err := callEcho(t, c, strings.Repeat("x", MaxRequestBytes), 0); status.Code(err) != codes.ResourceExhausted {
			t.Errorf("oversized request: got %v, want ResourceExhausted", err)
		}
		if err := callEcho(t, c, "wait", time.Millisecond); status.Code(err) != codes.DeadlineExceeded {
			t.Errorf("expired call: got %v, want DeadlineExceeded", err)
		}
		if multiplexed { // a unary call may expire before it is sent
			if ctxErr := <-e.ctxErr; ctxErr != context.DeadlineExceeded {
				t.Errorf("the handler's context ended with %v", ctxErr)
			}
		}
		if err := callEcho(t, c, "fail", 0); status.Code(err) != codes.ResourceExhausted && status.Code(err) != codes.Unknown {
			t.Errorf("rejected call: got %v", err)
		}
		if n := c.mux.InFlight.Load(); n != 0 {
			t.Errorf("%d calls are in flight after all completed", n)
		}
	})
}

// Cancellation reaches both the caller and the handler.
func TestCancelAsyncCall(t *testing.T) {
	forEachPath(t, func(t *testing.T, e *echo, c *Conn, _ bool) {
		_, done, cancel := startEcho(t, c, "wait", 0)
		await(t, func() bool { return e.inFlight.Load() == 1 })
		cancel()
		if err := <-done; status.Code(err) != codes.Canceled {
			t.Errorf("got %v, want Canceled", err)
		}
		if ctxErr := <-e.ctxErr; ctxErr != context.Canceled {
			t.Errorf("the handler's context ended with %v", ctxErr)
		}
		// Race the cancellation against the response. startEcho checks that done is called once.
		var all sync.WaitGroup
		for n := range 200 {
			all.Go(func() {
				_, done, cancel := startEcho(t, c, "fine", 0)
				for range n * 20 {
					select {
					case err := <-done:
						done <- err
					default:
					}
				}
				cancel()
				if err := <-done; err != nil && status.Code(err) != codes.Canceled {
					t.Error(err)
				}
			})
		}
		all.Wait()
	})
}

func TestAsyncCallsFailWithoutConnection(t *testing.T) {
	e, s, address := serveEcho(t)
	c := dialConn(t, address)
	_, done, cancel := startEcho(t, c, "wait", 0)
	await(t, func() bool { return e.inFlight.Load() == 1 })
	s.Server.Stop()
	if err := <-done; status.Code(err) != codes.Unavailable {
		t.Errorf("lost connection: got %v, want Unavailable", err)
	}
	cancel()
	if err := callEcho(t, c, "fine", 0); status.Code(err) != codes.Unavailable {
		t.Errorf("no server: got %v, want Unavailable", err)
	}
	_ = c.Close()
	if err := callEcho(t, c, "fine", 0); err == nil {
		t.Error("a call on a closed connection succeeded")
	}
}

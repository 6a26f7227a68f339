package rpc

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// echo is a participant that returns its payload. Some payloads trigger other behavior.
type echo struct {
	pb.UnimplementedParticipantServer
	inFlight, multiplexed atomic.Int64
	released              chan struct{} // closing it unblocks the "wait" calls
	ctxErr                chan error    // context errors of "wait" calls
}

func (e *echo) Prepare(ctx context.Context, req *pb.PrepareRequest) (*pb.PrepareResponse, error) {
	e.inFlight.Add(1)
	defer e.inFlight.Add(-1)
	if m, ok := grpc.Method(ctx); !ok || strings.HasSuffix(m, "/Carry") {
		e.multiplexed.Add(1)
	}
	switch string(req.GetPayload()) {
	case "wait":
		select {
		case <-e.released:
		case <-ctx.Done():
			e.ctxErr <- ctx.Err()
			return nil, ctx.Err()
		}
	case "fail":
		err := Errorf(ReasonOverloaded, "no")
		err.RetryAfter = time.Second
		return nil, err
	case "panic":
		panic("seeded")
	case "large":
		return &pb.PrepareResponse{Result: make([]byte, MaxResponseBytes)}, nil
	case "metadata":
		return &pb.PrepareResponse{Result: []byte(strings.Join(metadata.ValueFromIncomingContext(ctx, "who"), "+"))}, nil
	}
	return &pb.PrepareResponse{Branch: req.GetBranch(), Result: req.GetPayload()}, nil
}

func newEcho() *echo { return &echo{released: make(chan struct{}), ctxErr: make(chan error, 16)} }

func serveEcho(t testing.TB) (*echo, *Server, string) {
	t.Helper()
	e, s := newEcho(), NewServer(ServerOptions{Logger: hclog.NewNullLogger()})
	pb.RegisterParticipantServer(s, e)
	return e, s, serve(t, s)
}

// servePlain serves an echo on a standard gRPC server, without Carry.
func servePlain(t testing.TB) (*echo, string) {
	t.Helper()
	e, s := newEcho(), grpc.NewServer()
	pb.RegisterParticipantServer(s, e)
	return e, serve(t, s)
}

func dialEcho(t testing.TB, address string) pb.ParticipantClient {
	t.Helper()
	return pb.NewParticipantClient(dialConn(t, address))
}

// occupy blocks two calls, so that all further calls are multiplexed.
func occupy(t *testing.T, e *echo, c pb.ParticipantClient) (release func()) {
	t.Helper()
	var all sync.WaitGroup
	for range 2 {
		all.Go(func() { _, _ = c.Prepare(context.Background(), &pb.PrepareRequest{Payload: []byte("wait")}) })
	}
	await(t, func() bool { return e.inFlight.Load() >= 2 })
	return func() {
		close(e.released)
		all.Wait()
	}
}

// Concurrent calls share a stream and each gets its own response. Without Carry they fall back to unary calls.
func TestCallsAreMultiplexed(t *testing.T) {
	for _, multiplexed := range []bool{true, false} {
		e, address := servePlain(t)
		if multiplexed {
			e, _, address = serveEcho(t)
		}
		c := dialEcho(t, address)
		release := occupy(t, e, c)
		before := e.multiplexed.Load()
		var callers sync.WaitGroup
		for n := range 64 {
			callers.Go(func() {
				for i := range 50 {
					payload := fmt.Sprintf("%d/%d/%s", n, i, strings.Repeat("x", i*i*20))
					r, err := c.Prepare(t.Context(), &pb.PrepareRequest{Branch: &pb.BranchRef{Id: payload[:3]}, Payload: []byte(payload)})
					if err != nil || string(r.GetResult()) != payload || r.GetBranch().GetId() != payload[:3] {
						t.Errorf("sent %.20q, got %.20q, %v", payload, r.GetResult(), err)
					}
				}
			})
		}
		callers.Wait()
		release()
		if n := e.multiplexed.Load() - before; multiplexed && n != 64*50 || !multiplexed && n != 0 {
			t.Errorf("%d of %d calls were multiplexed", n, 64*50)
		}
	}
}

// A multiplexed call returns the same result as a unary call.
func TestMultiplexedCallsMatchUnaryCalls(t *testing.T) {
	e, _, address := serveEcho(t)
	c := dialEcho(t, address)
	call := func(ctx context.Context, payload string) (string, error) {
		r, err := c.Prepare(ctx, &pb.PrepareRequest{Payload: []byte(payload)})
		return string(r.GetResult()), err
	}
	with := metadata.AppendToOutgoingContext(t.Context(), "who", "ann", "who", "bob")
	for _, unary := range []bool{true, false} {
		if !unary {
			defer occupy(t, e, c)()
		}
		multiplexed := e.multiplexed.Load()
		if r, err := call(t.Context(), "fine"); r != "fine" || err != nil {
			t.Errorf("unary %v: %q, %v", unary, r, err)
		}
		_, err := call(t.Context(), "fail")
		if got := FromError(err); got.Reason != ReasonOverloaded || got.RetryAfter != time.Second || got.Message != "no" {
			t.Errorf("unary %v: an error arrived as %v", unary, err)
		}
		if _, err = call(t.Context(), "panic"); ReasonOf(err) != ReasonInternal {
			t.Errorf("unary %v: a panic arrived as %v", unary, err)
		}
		if _, err = call(t.Context(), "large"); err == nil {
			t.Errorf("unary %v: an oversized response was delivered", unary)
		}
		if r, err := call(with, "metadata"); r != "ann+bob" || err != nil {
			t.Errorf("unary %v: metadata arrived as %q, %v", unary, r, err)
		}
		short, cancel := context.WithTimeout(t.Context(), time.Second)
		if _, err = call(short, "wait"); status.Code(err) != codes.DeadlineExceeded {
			t.Errorf("unary %v: got %v, want DeadlineExceeded", unary, err)
		}
		cancel()
		if ctxErr := <-e.ctxErr; ctxErr == nil {
			t.Errorf("unary %v: the handler's context did not expire", unary)
		}
		ctx, cancel := context.WithCancel(t.Context())
		go func() {
			await(t, func() bool { return e.inFlight.Load() >= map[bool]int64{true: 1, false: 3}[unary] })
			cancel()
		}()
		if _, err = call(ctx, "wait"); status.Code(err) != codes.Canceled {
			t.Errorf("unary %v: got %v, want Canceled", unary, err)
		}
		if ctxErr := <-e.ctxErr; !errors.Is(ctxErr, context.Canceled) {
			t.Errorf("unary %v: the handler's context ended with %v", unary, ctxErr)
		}
		if n := e.multiplexed.Load() - multiplexed; unary == (n > 0) {
			t.Errorf("unary %v: %d calls were multiplexed", unary, n)
		}
	}
}

// A stopping server completes the calls in flight, rejects new ones, and does not wait for idle streams.
func TestMultiplexedCallsDuringShutdown(t *testing.T) {
	e, s, address := serveEcho(t)
	c := dialEcho(t, address)
	release := occupy(t, e, c)
	answered := make(chan error, 1)
	go func() {
		_, err := c.Prepare(t.Context(), &pb.PrepareRequest{Payload: []byte("wait")})
		answered <- err
	}()
	await(t, func() bool { return e.inFlight.Load() >= 3 })
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		Stop(s, 10*time.Second)
	}()
	for { // until the shutdown takes effect
		if _, err := c.Prepare(t.Context(), &pb.PrepareRequest{Payload: []byte("fine")}); err != nil {
			if r := ReasonOf(err); r != ReasonShuttingDown && r != ReasonConnectionLost && r != ReasonUnreachable {
				t.Errorf("call during shutdown: %v", err)
			}
			break
		}
	}
	release()
	if err := <-answered; err != nil {
		t.Errorf("call in flight: %v", err)
	}
	start := time.Now()
	<-stopped
	if took := time.Since(start); took > 5*time.Second {
		t.Errorf("the server waited %s for idle streams", took)
	}
}

func BenchmarkCall(b *testing.B) {
	for _, callers := range []int{1, 2, 4, 16, 64, 256} {
		for _, multiplexed := range []bool{false, true} {
			b.Run(fmt.Sprintf("callers=%d/multiplexed=%v", callers, multiplexed), func(b *testing.B) {
				_, address := servePlain(b)
				if multiplexed {
					_, _, address = serveEcho(b)
				}
				c := dialEcho(b, address)
				prepareAll(b, c, callers)
			})
		}
	}
}

// cpu returns the CPU time of this process, which runs both client and server.
func cpu(b *testing.B) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// await polls a condition.
func await(t *testing.T, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Error("timed out waiting for a condition")
			return
		}
	}
}

// prepareAll makes b.N calls from concurrent callers and reports the CPU time per call.
func prepareAll(b *testing.B, c pb.ParticipantClient, callers int) {
	var left atomic.Int64
	left.Store(int64(b.N))
	var all sync.WaitGroup
	payload := make([]byte, 128)
	before := cpu(b)
	b.ResetTimer()
	for range callers {
		all.Go(func() {
			for left.Add(-1) >= 0 {
				if _, err := c.Prepare(context.Background(), &pb.PrepareRequest{Payload: payload}); err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	all.Wait()
	b.ReportMetric(float64((cpu(b)-before).Nanoseconds())/float64(b.N), "cpu-ns/op")
}

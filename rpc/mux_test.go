package rpc

import (
	"context"
	"fmt"
	"net"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// Concurrent calls share a stream and each gets its own response. Without Carry they fall back to unary calls.
func TestCallsAreMultiplexed(t *testing.T) {
	const callers, calls = 64, 25
	test := func(f *fixture) {
		defer f.block(1, "")()
		before := f.multiplexed.Load()
		var all sync.WaitGroup
		for n := range callers {
			all.Go(func() {
				for i := range calls {
					payload := fmt.Sprintf("%d/%d/%s", n, i, strings.Repeat("x", i*i*80))
					r, err := pb.NewParticipantClient(f.conn).Prepare(f.Context(), &pb.PrepareRequest{Branch: &pb.BranchRef{Id: payload[:3]}, Payload: []byte(payload)})
					if err != nil || string(r.GetResult()) != payload || r.GetBranch().GetId() != payload[:3] {
						f.Errorf("sent %.20q, got %.20q, %v", payload, r.GetResult(), err)
					}
				}
			})
		}
		all.Wait()
		if n := f.multiplexed.Load() - before; f.server != nil && n != callers*calls || f.server == nil && n != 0 {
			f.Errorf("%d of %d calls were multiplexed", n, callers*calls)
		}
	}
	withServer(t, test)
	withPlainServer(t, test)
}

// A multiplexed call returns the same result as a unary call.
func TestMultiplexedCallsMatchUnaryCalls(t *testing.T) {
	test := func(f *fixture) {
		ctx := metadata.AppendToOutgoingContext(f.Context(), "who", "ann", "who", "bob")
		for payload, want := range map[string]string{"fine": "fine", "metadata": "ann+bob"} {
			if r, err := f.call(ctx, payload); r != want || err != nil {
				f.Errorf("got %q, %v; want %q", r, err, want)
			}
		}
		_, err := f.call(ctx, "overloaded")
		if got := FromError(err); got.Reason != ReasonOverloaded || got.RetryAfter != time.Second || got.Message != "no" {
			f.Errorf("an error arrived as %v", err)
		}
		for _, payload := range []string{"panic", "error"} {
			if _, err = f.call(ctx, payload); ReasonOf(err) != ReasonInternal || strings.Contains(err.Error(), "boom") {
				f.Errorf("%s arrived as %v", payload, err)
			}
		}
		if log := f.log.String(); !strings.Contains(log, "boom") || !strings.Contains(log, "fixture_test.go") {
			f.Errorf("the log lacks the panic and its stack: %s", log)
		}
		if _, err = f.call(ctx, "large"); err == nil {
			f.Error("an oversized response was delivered")
		}
		_, err = pb.NewParticipantClient(f.conn).Commit(ctx, &pb.CommitRequest{})
		if ReasonOf(err) != ReasonUnimplemented {
			f.Errorf("a missing method arrived as %v", err)
		}

		expiring, stop := context.WithTimeout(ctx, time.Second)
		defer stop()
		_, err = f.call(expiring, "wait")
		f.expectCode(err, codes.DeadlineExceeded)
		<-f.ctxErr // the deadline or the caller's cancellation, whichever is first

		cancelled, cancel := context.WithCancel(ctx)
		time.AfterFunc(time.Second, cancel)
		_, err = f.call(cancelled, "wait")
		f.expectCode(err, codes.Canceled)
		f.expectContextError(context.Canceled)
	}
	for name, others := range map[string]int{"unary": 0, "multiplexed": 1} {
		t.Run(name, func(t *testing.T) {
			withServer(t, func(f *fixture) {
				defer f.block(others, "")()
				before := f.multiplexed.Load()
				test(f)
				if n := f.multiplexed.Load() - before; (n > 0) != (others > 0) {
					f.Errorf("%d calls were multiplexed", n)
				}
			})
		})
	}
}

// onEachPath runs a test on each path of InvokeAsync: multiplexed, to a server without Carry, and intercepted.
func onEachPath(t *testing.T, test func(f *fixture, multiplexed bool)) {
	t.Run("multiplexed", func(t *testing.T) { withServer(t, func(f *fixture) { test(f, true) }) })
	t.Run("plain", func(t *testing.T) { withPlainServer(t, func(f *fixture) { test(f, false) }) })
	t.Run("intercepted", func(t *testing.T) {
		withServer(t, func(f *fixture) {
			var intercepted atomic.Bool
			f.redial(WithInterceptor(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
				intercepted.Store(true)
				return invoke(ctx, method, req, reply, cc, opts...)
			}))
			f.conn.mux.Threshold = 1 << 30
			if test(f, false); !intercepted.Load() {
				f.Error("the interceptor saw no call")
			}
		})
	})
}

// An asynchronous call completes exactly once, with the same result as a unary call.
func TestInvokeAsync(t *testing.T) {
	onEachPath(t, func(f *fixture, multiplexed bool) {
		var all sync.WaitGroup
		for n := range 200 {
			all.Go(func() {
				done, cancel := f.start(fmt.Sprintf("%d %s", n, strings.Repeat("x", n*n)), time.Minute)
				f.expectCode(<-done, codes.OK)
				cancel() // no effect after completion
				cancel()
			})
		}
		all.Wait()
		if n := f.multiplexed.Load(); multiplexed && n != 200 || !multiplexed && n != 0 {
			f.Errorf("%d calls were multiplexed", n)
		}
		if done, _ := f.start("large", 0); <-done == nil {
			f.Error("an oversized response was delivered")
		}
		f.expect(strings.Repeat("x", MaxRequestBytes), codes.ResourceExhausted)
		f.expect("overloaded", codes.ResourceExhausted)
		done, _ := f.start("wait", time.Millisecond)
		f.expectCode(<-done, codes.DeadlineExceeded)
		if multiplexed { // the cancellation of a unary call may arrive first
			f.expectContextError(context.DeadlineExceeded)
		}
		if n := f.conn.mux.InFlight.Load(); n != 0 {
			f.Errorf("%d calls are in flight after all completed", n)
		}
	})
}

// Cancellation reaches both the caller and the handler.
func TestCancelAsyncCall(t *testing.T) {
	onEachPath(t, func(f *fixture, _ bool) {
		done, cancel := f.start("wait", 0)
		synctest.Wait()
		cancel()
		f.expectCode(<-done, codes.Canceled)
		f.expectContextError(context.Canceled)
		var all sync.WaitGroup
		for n := range 200 {
			all.Go(func() {
				done, cancel := f.start("fine", 0)
				for range n { // races the cancellation against the response
					runtime.Gosched()
				}
				cancel()
				if err := <-done; err != nil && status.Code(err) != codes.Canceled {
					f.Error(err)
				}
			})
		}
		all.Wait()
	})
}

func TestAsyncCallsFailWithoutConnection(t *testing.T) {
	withServer(t, func(f *fixture) {
		done, cancel := f.start("wait", 0)
		synctest.Wait()
		f.server.Stop()
		f.expectCode(<-done, codes.Unavailable)
		cancel()
		f.expect("fine", codes.Unavailable)
		_ = f.conn.Close()
		f.expect("fine", codes.Unavailable)
	})
}

// A stopping server rejects new calls, answers every call in flight even if that takes many frames, and does not wait
// for idle streams.
func TestStopCompletesCallsInFlight(t *testing.T) {
	withServer(t, func(f *fixture) {
		release := f.block(64, strings.Repeat("x", 40<<10))
		start := time.Now()
		var stopping sync.WaitGroup
		stopping.Go(func() { Stop(f.server, time.Minute) })
		synctest.Wait()
		if _, err := f.call(f.Context(), "fine"); ReasonOf(err) != ReasonShuttingDown {
			f.Errorf("a call during the shutdown: %v", err)
		}
		release()
		if stopping.Wait(); time.Since(start) > 5*time.Second {
			f.Errorf("the server waited %s for idle streams", time.Since(start))
		}
	})
}

func (f *fixture) openStream() pb.Calls_CarryClient {
	stream, err := pb.NewCallsClient(f.conn).Carry(f.Context())
	if err != nil {
		f.Fatal(err)
	}
	return stream
}

// The server stops reading from a client that does not read its responses.
func TestSlowReaderGetsBackpressure(t *testing.T) {
	heap := func() int64 {
		runtime.GC()
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	withServer(t, func(f *fixture) {
		const frames = 128 // of 512 KiB; each response repeats the unknown method
		stream := f.openStream()
		before := heap()
		sent := new(atomic.Int64)
		go func() {
			frame := &pb.CallFrame{Calls: slices.Repeat([]*pb.CarriedCall{{Number: 1 << 21, Method: strings.Repeat("x", 128)}}, 4<<10)}
			for sent.Load() < frames && stream.Send(frame) == nil {
				sent.Add(1)
			}
		}()
		synctest.Wait()
		if grown := heap() - before; sent.Load() == frames || grown > 64<<20 {
			f.Errorf("%d of %d frames were sent and grew the heap by %d MiB", sent.Load(), frames, grown>>20)
		}
	})
}

func TestCallsAreBoundedOverAllStreams(t *testing.T) {
	withServer(t, func(f *fixture) {
		const limit = 64 // times MaxCalls
		f.server.mux.MaxCalls = 1
		for range 2 { // the second round shows that all slots were released
			var calls []chan error
			for range limit + 1 {
				f.redial()
				done, _ := f.start("wait", 0)
				calls = append(calls, done)
				synctest.Wait()
			}
			if err := <-calls[limit]; ReasonOf(err) != ReasonOverloaded {
				f.Fatalf("call over the limit: got %v, want OVERLOADED", err)
			}
			for range limit {
				f.released <- struct{}{}
			}
			for _, done := range calls[:limit] {
				f.expectCode(<-done, codes.OK)
			}
		}
	})
}

// A request that cannot be encoded fails only its own call and leaves the frame intact.
func TestFrameAfterAFailure(t *testing.T) {
	withServer(t, func(f *fixture) {
		f.conn.mux.Threshold = 0
		f.expect("fine", codes.OK)
		_, err := pb.NewParticipantClient(f.conn).Prepare(f.Context(), &pb.PrepareRequest{Branch: &pb.BranchRef{Id: "\xff"}})
		f.expectCode(err, codes.Internal)
		f.expect("fine", codes.OK)
	})
}

// A malformed frame fails its own stream and no other.
func TestMalformedFrame(t *testing.T) {
	withServer(t, func(f *fixture) {
		defer f.block(1, "")()
		stream := f.openStream()
		frame := &pb.CallFrame{Calls: []*pb.CarriedCall{{Number: 1, Method: pb.Participant_Prepare_FullMethodName}}}
		frame.ProtoReflect().SetUnknown([]byte{0x0a, 0x02, 0x08}) // a truncated second call
		f.expectCode(stream.Send(frame), codes.OK)
		_, err := stream.Recv() // the response to the first call
		f.expectCode(err, codes.OK)
		_, err = stream.Recv()
		f.expectCode(err, codes.InvalidArgument)
	})
}

// Blocked calls do not delay others. Idle workers are reused. They exit after a few seconds, or when their stream closes.
func TestWorkers(t *testing.T) {
	withServer(t, func(f *fixture) {
		stacks := make([]byte, 4<<20)
		expectWorkers := func(want int) {
			f.Helper()
			synctest.Wait()
			if n := strings.Count(string(stacks[:runtime.Stack(stacks, true)]), "mux.(*serverStream).worker("); n != want {
				f.Errorf("%d workers, want %d", n, want)
			}
		}
		for range 100 {
			f.expect("fine", codes.OK)
			synctest.Wait()
		}
		expectWorkers(1)
		release := f.block(50, "")
		f.expect("fine", codes.OK)
		expectWorkers(51)
		time.Sleep(5 * time.Second)
		expectWorkers(50)
		release()
		time.Sleep(5 * time.Second)
		expectWorkers(0)
		f.expect("fine", codes.OK)
		expectWorkers(1)
		Stop(f.server, time.Minute)
		expectWorkers(0)
	})
}

func BenchmarkCall(b *testing.B) {
	for _, callers := range []int{1, 2, 4, 16, 64, 256} {
		b.Run(fmt.Sprintf("callers=%d/multiplexed=false", callers), func(b *testing.B) { benchmarkCall(b, grpc.NewServer(), callers) })
		b.Run(fmt.Sprintf("callers=%d/multiplexed=true", callers), func(b *testing.B) { benchmarkCall(b, NewServer(ServerOptions{}), callers) })
	}
}

// benchmarkCall makes b.N calls over TCP, and reports the CPU time per call of client and server together.
func benchmarkCall(b *testing.B, s anyServer, callers int) {
	cpu := func() int64 {
		var u syscall.Rusage
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u) // the arguments are valid
		return u.Utime.Nano() + u.Stime.Nano()
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	serveEcho(b, s, l)
	c := pb.NewParticipantClient(mustDial(b, l.Addr().String()))
	payload := make([]byte, 128)
	before := cpu()
	var started atomic.Int64
	var all sync.WaitGroup
	b.ResetTimer()
	for range callers {
		all.Go(func() {
			for started.Add(1) <= int64(b.N) {
				if _, err := c.Prepare(context.Background(), &pb.PrepareRequest{Payload: payload}); err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	all.Wait()
	b.ReportMetric(float64(cpu()-before)/float64(b.N), "cpu-ns/op")
}

package rpc

import (
	"context"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// heldCoordinator blocks each Get until it can receive from hold.
type heldCoordinator struct {
	pb.UnimplementedCoordinatorServer
	in   atomic.Int64
	hold chan struct{}
}

func (s *heldCoordinator) Get(_ context.Context, r *pb.GetRequest) (*pb.TransactionResponse, error) {
	s.in.Add(1)
	<-s.hold
	return &pb.TransactionResponse{Id: r.GetId(), Branches: []*pb.BranchStatus{{Result: make([]byte, 40<<10)}}}, nil
}

func serveHeld(t *testing.T, o ServerOptions) (*heldCoordinator, *Server, *Conn) {
	t.Helper()
	s, h := NewServer(o), &heldCoordinator{hold: make(chan struct{})}
	pb.RegisterCoordinatorServer(s, h)
	return h, s, dialConn(t, serve(t, s), AlwaysMultiplex())
}

// During a graceful stop every executed call gets its response, even if that takes many frames.
func TestStopCompletesCallsInFlight(t *testing.T) {
	h, s, c := serveHeld(t, ServerOptions{})
	const calls = 64
	var all sync.WaitGroup
	var lost atomic.Int64
	for range calls {
		all.Add(1)
		c.InvokeAsync(pb.Coordinator_Get_FullMethodName, &pb.GetRequest{Id: "x"}, &pb.TransactionResponse{}, 0, func(err error) {
			if err != nil {
				lost.Add(1)
			}
			all.Done()
		})
	}
	await(t, func() bool { return h.in.Load() == calls })
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		Stop(s, 20*time.Second)
	}()
	<-s.stopping
	close(h.hold)
	all.Wait()
	<-stopped
	if n := lost.Load(); n > 0 {
		t.Errorf("%d of %d calls were executed and not answered", n, calls)
	}
}

// The server stops reading from a client that does not read its responses.
func TestSlowReaderGetsBackpressure(t *testing.T) {
	_, _, c := serveHeld(t, ServerOptions{})
	stream, err := pb.NewCallsClient(c).Carry(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	heap := func() int64 {
		runtime.GC()
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	before, sent, done := heap(), atomic.Int64{}, make(chan struct{})
	go func() { // 64 MiB of calls, whose responses are ten times as large
		defer close(done)
		frame := &pb.CallFrame{Calls: slices.Repeat([]*pb.CarriedCall{{Number: 1 << 21, Method: "/x"}}, 100_000)}
		for n := 0; n < 60 && stream.Send(frame) == nil; n++ {
			sent.Add(int64(proto.Size(frame)))
		}
	}()
	last := int64(-1)
	for quiet := 0; quiet < 50; { // until the sender blocks
		select {
		case <-done:
			t.Fatal("the server read all calls")
		case <-time.After(10 * time.Millisecond):
		}
		if now := sent.Load(); now == last {
			quiet++
		} else {
			last, quiet = now, 0
		}
	}
	if grown := heap() - before; grown > 64<<20 {
		t.Errorf("%d MiB of calls were sent and grew the heap by %d MiB", last>>20, grown>>20)
	}
}

func TestCallsAreBoundedOverAllStreams(t *testing.T) {
	const limit = 64 // times MaxStreams
	h, _, first := serveHeld(t, ServerOptions{MaxStreams: 1})
	defer close(h.hold)
	errs := make(chan error, limit+1)
	get := func() {
		c := dialConn(t, strings.TrimPrefix(first.Target(), "passthrough:///"))
		c.InvokeAsync(pb.Coordinator_Get_FullMethodName, &pb.GetRequest{}, &pb.TransactionResponse{}, 0, func(err error) { errs <- err })
	}
	for range 2 { // the second round shows that all slots were released
		for range limit {
			get()
		}
		await(t, func() bool { return h.in.CompareAndSwap(limit, 0) })
		get()
		if err := <-errs; ReasonOf(err) != ReasonOverloaded {
			t.Fatalf("call over the limit: got %v, want OVERLOADED", err)
		}
		for range limit {
			h.hold <- struct{}{}
			if err := <-errs; err != nil {
				t.Errorf("call within the limit: %v", err)
			}
		}
	}
}

// A request that cannot be encoded fails only its own call and leaves the frame intact.
func TestFrameAfterAFailure(t *testing.T) {
	_, _, address := serveEcho(t)
	c := dialConn(t, address)
	mustEcho(t, c)
	failed := make(chan error, 1)
	c.InvokeAsync(pb.Participant_Prepare_FullMethodName, &pb.PrepareRequest{Branch: &pb.BranchRef{Id: "\xff"}}, &pb.PrepareResponse{}, 0, func(err error) { failed <- err })
	if err := <-failed; err == nil {
		t.Error("invalid UTF-8 was sent")
	}
	mustEcho(t, c)
}

// A malformed frame fails its own stream and no other.
func TestMalformedFrame(t *testing.T) {
	e, _, address := serveEcho(t)
	c := dialConn(t, address)
	_, waits, _ := startEcho(t, c, "wait", 0)
	await(t, func() bool { return e.inFlight.Load() == 1 })
	before := e.multiplexed.Load()
	stream, err := pb.NewCallsClient(c.ClientConn).Carry(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	frame := &pb.CallFrame{Calls: []*pb.CarriedCall{{Number: 1, Method: pb.Participant_Prepare_FullMethodName}}}
	frame.ProtoReflect().SetUnknown([]byte{0x0a, 0x02, 0x08}) // a truncated second call
	if err := stream.Send(frame); err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Recv(); status.Code(err) != codes.InvalidArgument {
		t.Errorf("truncated frame: got %v, want InvalidArgument", err)
	}
	if n := e.multiplexed.Load() - before; n != 0 {
		t.Errorf("%d calls of a truncated frame were served", n)
	}
	close(e.released)
	if err := <-waits; err != nil {
		t.Errorf("a call of another stream: %v", err)
	}
}

// workers counts the goroutines of all pools.
func workers() int {
	stacks := make([]byte, 16<<20)
	return strings.Count(string(stacks[:runtime.Stack(stacks, true)]), "mux.(*workerPool).worker(")
}

// Blocked calls do not delay others. Idle workers are limited and exit when their stream closes.
func TestWorkerPool(t *testing.T) {
	e, s, address := serveEcho(t)
	c := dialConn(t, address)
	const maxIdle = 256
	const waiting = maxIdle + 50
	all := make(chan chan error, waiting)
	for range waiting {
		_, done, _ := startEcho(t, c, "wait", 0)
		all <- done
	}
	await(t, func() bool { return e.inFlight.Load() == waiting })
	mustEcho(t, c)
	close(e.released)
	close(all)
	for done := range all {
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
	await(t, func() bool { return workers() <= maxIdle })
	before := workers()
	for range 100 {
		mustEcho(t, c)
	}
	if n := workers(); n > maxIdle || before == 0 {
		t.Errorf("%d idle workers, %d before", n, before)
	}
	Stop(s, 10*time.Second)
	await(t, func() bool { return workers() == 0 })
}

func mustEcho(t *testing.T, c *Conn) {
	t.Helper()
	if err := callEcho(t, c, "fine", 0); err != nil {
		t.Fatal(err)
	}
}

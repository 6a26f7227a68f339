package rpc

import (
	"bytes"
	"context"
	"errors"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// echo is a participant that returns its payload. Some first words of a payload trigger other behavior.
type echo struct {
	pb.UnimplementedParticipantServer
	waiting, multiplexed atomic.Int64
	released             chan struct{} // a "wait" call returns when it can receive
	ctxErr               chan error    // context errors of "wait" calls
}

func (e *echo) Prepare(ctx context.Context, req *pb.PrepareRequest) (*pb.PrepareResponse, error) {
	if m, _ := grpc.Method(ctx); m == pb.Calls_Carry_FullMethodName {
		e.multiplexed.Add(1)
	}
	switch word, _, _ := bytes.Cut(req.GetPayload(), []byte(" ")); string(word) {
	case "wait":
		e.waiting.Add(1)
		defer e.waiting.Add(-1)
		select {
		case <-e.released:
		case <-ctx.Done():
			e.ctxErr <- ctx.Err()
			return nil, ctx.Err()
		}
	case "overloaded":
		return nil, &Error{Reason: ReasonOverloaded, Message: "no", RetryAfter: time.Second}
	case "error":
		return nil, errors.New("a plain error")
	case "panic":
		panic("boom")
	case "large":
		return &pb.PrepareResponse{Result: make([]byte, MaxResponseBytes)}, nil
	case "metadata":
		return &pb.PrepareResponse{Result: []byte(strings.Join(metadata.ValueFromIncomingContext(ctx, "who"), "+"))}, nil
	}
	return &pb.PrepareResponse{Branch: req.GetBranch(), Result: req.GetPayload()}, nil
}

// anyServer is a Server, or a grpc.Server, which lacks Carry.
type anyServer interface {
	grpc.ServiceRegistrar
	Serve(net.Listener) error
	Stop()
}

// serveEcho serves an echo until the test ends.
func serveEcho(t testing.TB, s anyServer, l net.Listener) *echo {
	e := &echo{released: make(chan struct{}), ctxErr: make(chan error, 16)}
	pb.RegisterParticipantServer(s, e)
	var serving sync.WaitGroup
	serving.Go(func() {
		if err := s.Serve(l); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(serving.Wait)
	t.Cleanup(s.Stop)
	return e
}

func mustDial(t testing.TB, address string, opts ...DialOption) *Conn {
	t.Helper()
	conn, err := Dial(address, opts...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// fixture is an echo server and a connection to it, in memory and in virtual time.
type fixture struct {
	*testing.T
	*echo
	server   *Server // nil in withPlainServer
	log      strings.Builder
	listener *bufconn.Listener
	conn     *Conn
}

func withServer(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{T: t}
		f.server = NewServer(ServerOptions{Logger: hclog.New(&hclog.LoggerOptions{Output: &f.log})})
		test(f.serve(f.server))
	})
}

func withPlainServer(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) { test((&fixture{T: t}).serve(grpc.NewServer())) })
}

func (f *fixture) serve(s anyServer) *fixture {
	f.listener = bufconn.Listen(64 << 10)
	f.echo = serveEcho(f.T, s, f.listener)
	f.redial()
	return f
}

// redial makes further calls use a new connection. The previous one stays open.
func (f *fixture) redial(opts ...DialOption) {
	dial := func(ctx context.Context, _ string) (net.Conn, error) { return f.listener.DialContext(ctx) }
	f.conn = mustDial(f.T, "echo:1", append(opts, WithDialer(dial))...)
}

// call makes a blocking call and returns its result.
func (f *fixture) call(ctx context.Context, payload string) (string, error) {
	r, err := pb.NewParticipantClient(f.conn).Prepare(ctx, &pb.PrepareRequest{Payload: []byte(payload)})
	return string(r.GetResult()), err
}

// start starts an asynchronous call. It checks that the call completes only once, and that it echoes the payload.
func (f *fixture) start(payload string, timeout time.Duration) (done chan error, cancel func()) {
	reply := &pb.PrepareResponse{}
	done = make(chan error, 2)
	var completed atomic.Bool
	return done, f.conn.InvokeAsync(pb.Participant_Prepare_FullMethodName, &pb.PrepareRequest{Payload: []byte(payload)}, reply, timeout, func(err error) {
		if again := completed.Swap(true); again || err == nil && string(reply.GetResult()) != payload {
			f.Errorf("sent %.20q, got %.20q; completed before: %t", payload, reply.GetResult(), again)
		}
		done <- err
	})
}

// expect checks the code of an asynchronous call.
func (f *fixture) expect(payload string, want codes.Code) {
	f.Helper()
	done, _ := f.start(payload, 0)
	f.expectCode(<-done, want)
}

func (f *fixture) expectCode(err error, want codes.Code) {
	f.Helper()
	if status.Code(err) != want {
		f.Errorf("got %v, want %s", err, want)
	}
}

// expectContextError checks how the context of a "wait" call has ended at the server.
func (f *fixture) expectContextError(want error) {
	f.Helper()
	if err := <-f.ctxErr; err != want {
		f.Errorf("the handler's context ended with %v, want %v", err, want)
	}
}

// block starts calls that wait at the server. release unblocks all waiting calls, and checks that these succeed.
func (f *fixture) block(count int, payload string) (release func()) {
	f.Helper()
	var calls []chan error
	for range count {
		done, _ := f.start("wait "+payload, 0)
		calls = append(calls, done)
	}
	if synctest.Wait(); f.waiting.Load() != int64(count) {
		f.Fatalf("%d of %d calls have reached their handler", f.waiting.Load(), count)
	}
	return func() {
		f.Helper()
		close(f.released)
		for _, done := range calls {
			f.expectCode(<-done, codes.OK)
		}
	}
}

package rpc

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"

	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestListen(t *testing.T) {
	expect := func(addr, want string) error { // want is a part of the error, or empty for none
		l, err := Listen("--listen", addr)
		if err == nil {
			_ = l.Close()
		}
		if (err == nil) != (want == "") || err != nil && (!strings.Contains(err.Error(), want) || !strings.Contains(err.Error(), "--listen")) {
			t.Errorf("%s: got %v, want %q", addr, err, want)
		}
		return err
	}
	expect("localhost:0", "") // the resolver does not work in virtual time
	expect("192.0.2.1:0", "cannot listen")
	expect("127.0.0.1", "host:port")
	expect("127.0.0.1:99999", "host:port")
	synctest.Test(t, func(t *testing.T) {
		taken, err := Listen("--listen", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		if err := expect(taken.Addr().String(), "the port is in use"); !errors.Is(err, syscall.EADDRINUSE) {
			t.Errorf("%v does not wrap EADDRINUSE", err)
		}
		// A killed process may still hold its port when its successor starts.
		time.AfterFunc(time.Second, func() { _ = taken.Close() })
		expect(taken.Addr().String(), "")
	})
}

func TestHealthAndReflection(t *testing.T) {
	withServer(t, func(f *fixture) {
		health, err := healthpb.NewHealthClient(f.conn).Check(f.Context(), &healthpb.HealthCheckRequest{})
		if health.GetStatus() != healthpb.HealthCheckResponse_SERVING {
			f.Errorf("health: %v, %v", health, err)
		}
		stream, err := reflectionpb.NewServerReflectionClient(f.conn).ServerReflectionInfo(f.Context())
		if err != nil {
			f.Fatal(err)
		}
		f.expectCode(stream.Send(&reflectionpb.ServerReflectionRequest{MessageRequest: &reflectionpb.ServerReflectionRequest_ListServices{}}), codes.OK)
		if services, err := stream.Recv(); len(services.GetListServicesResponse().GetService()) < 3 {
			f.Errorf("reflection: %v, %v", services, err)
		}
	})
}

func TestStopAbortsCallsAfterGracePeriod(t *testing.T) {
	withServer(t, func(f *fixture) {
		time.AfterFunc(time.Second, func() { Stop(f.server, time.Second) })
		if _, err := f.call(f.Context(), "wait"); ReasonOf(err) != ReasonConnectionLost {
			f.Errorf("the call ended with %v", err)
		}
	})
}

// direct is fixture.call through Server.Call.
func (f *fixture) direct(ctx context.Context, payload string) (string, error) {
	m, err := f.server.Call(ctx, pb.Participant_Prepare_FullMethodName, &pb.PrepareRequest{Payload: []byte(payload)})
	r, _ := m.(*pb.PrepareResponse)
	return string(r.GetResult()), err
}

func TestCallIsLikeAnInMemoryConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var intercepted atomic.Int64
		check := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			intercepted.Add(1)
			if md, _ := metadata.FromOutgoingContext(ctx); len(md) > 0 || !auth.InMemory(ctx) {
				t.Errorf("in memory: %t; the handler's own calls would have the metadata %v", auth.InMemory(ctx), md)
			}
			return next(ctx, req)
		}
		f := &fixture{T: t, server: NewServer(ServerOptions{Logger: hclog.NewNullLogger(), Interceptors: []grpc.UnaryServerInterceptor{check}})}
		f.serve(f.server)
		for _, payload := range []string{"echo", "metadata", "overloaded", "error", "panic", "wait"} {
			ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(t.Context(), "who", "a", "who", "b"), time.Second)
			want, wantErr := f.call(ctx, payload)
			cancel()
			synctest.Wait()
			intercepted.Store(0)
			ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), time.Second)
			if got, err := f.direct(ctx, payload); got != want || ReasonOf(err) != ReasonOf(wantErr) || intercepted.Load() != 1 {
				t.Errorf("%s: got %q, %v, intercepted %d times; want %q, %v", payload, got, err, intercepted.Load(), want, wantErr)
			}
			cancel()
		}
	})
}

func TestStopWaitsForCall(t *testing.T) {
	for _, grace := range []time.Duration{time.Second, time.Minute} {
		withServer(t, func(f *fixture) {
			const duration = 5 * time.Second
			ctx, cancel := context.WithTimeout(f.Context(), duration)
			defer cancel()
			go func() { _, _ = f.direct(ctx, "wait") }()
			synctest.Wait()
			start := time.Now()
			if Stop(f.server, grace); time.Since(start) != min(grace, duration) {
				f.Errorf("with a grace period of %s, Stop took %s", grace, time.Since(start))
			}
			if _, err := f.direct(f.Context(), "echo"); ReasonOf(err) != ReasonShuttingDown {
				f.Errorf("a call after Stop: %v", err)
			}
		})
	}
}

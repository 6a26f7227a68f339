package rpc

import (
	"errors"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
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

package rpc

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"go.uber.org/goleak"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// serve serves s on a free port until the test ends.
func serve(t testing.TB, s interface {
	Serve(net.Listener) error
	Stop()
},
) (address string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var serving sync.WaitGroup
	serving.Go(func() {
		if err := s.Serve(l); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(func() {
		s.Stop()
		serving.Wait()
	})
	return l.Addr().String()
}

func TestListen(t *testing.T) {
	taken, err := Listen("--listen", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	for name, tc := range map[string]struct {
		addr string
		want string // part of the error; empty: none
	}{
		"loopback":              {"127.0.0.1:0", ""},
		"localhost":             {"localhost:0", ""},
		"another machine's net": {"192.0.2.1:0", "cannot listen"},
		"port in use":           {taken.Addr().String(), "the port is in use"},
		"no port":               {"127.0.0.1", "host:port"},
		"odd port":              {"127.0.0.1:99999", "host:port"},
	} {
		t.Run(name, func(t *testing.T) {
			l, err := Listen("--raft-listen", tc.addr)
			if err == nil {
				_ = l.Close()
			}
			switch {
			case tc.want == "" && err != nil:
				t.Errorf("unexpected: %v", err)
			case tc.want != "" && err == nil:
				t.Error("no error")
			case tc.want != "" && (!strings.Contains(err.Error(), tc.want) || !strings.Contains(err.Error(), "--raft-listen")):
				t.Errorf("%q does not contain both --raft-listen and %q", err, tc.want)
			}
		})
	}
	if _, err := Listen("--listen", taken.Addr().String()); !errors.Is(err, syscall.EADDRINUSE) || !strings.Contains(err.Error(), "--listen") {
		t.Errorf("got %v", err)
	}
}

// A killed process may still hold its port when its successor starts.
func TestListenWaitsForPort(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	freed := make(chan error, 1)
	time.AfterFunc(50*time.Millisecond, func() { freed <- taken.Close() })
	l, err := Listen("--listen", taken.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(<-freed, l.Close()); err != nil {
		t.Error(err)
	}
}

func TestDialRejectsInvalidAddress(t *testing.T) {
	for _, addr := range []string{"", "host", ":7001", "host:", "host:0", "host:70000", "unix:/tmp/x", "dns:///host:1", "host:http"} {
		conn, err := Dial(addr)
		if err == nil {
			_ = conn.Close()
		}
		if ReasonOf(err) != ReasonInvalidArgument {
			t.Errorf("%q: got %v", addr, err)
		}
	}
}

type panicking struct {
	pb.UnimplementedClusterServer
}

func (panicking) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	panic("boom")
}

func (panicking) StateHash(context.Context, *pb.StateHashRequest) (*pb.StateHashResponse, error) {
	return nil, errors.New("a plain error")
}

func TestServerTurnsPanicsAndPlainErrorsIntoErrors(t *testing.T) {
	var log strings.Builder
	s := NewServer(ServerOptions{Logger: hclog.New(&hclog.LoggerOptions{Output: &log})})
	pb.RegisterClusterServer(s, panicking{})
	conn := dialConn(t, serve(t, s))
	ctx := t.Context()
	_, panicked := pb.NewClusterClient(conn).Status(ctx, &pb.StatusRequest{})
	_, plain := pb.NewClusterClient(conn).StateHash(ctx, &pb.StateHashRequest{})
	_, missing := pb.NewClusterClient(conn).ListParticipants(ctx, &pb.ListParticipantsRequest{})
	health, healthErr := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{})
	reflect, reflectErr := reflectionpb.NewServerReflectionClient(conn).ServerReflectionInfo(ctx)
	if reflectErr == nil {
		reflectErr = reflect.Send(&reflectionpb.ServerReflectionRequest{
			MessageRequest: &reflectionpb.ServerReflectionRequest_ListServices{},
		})
	}
	var services *reflectionpb.ServerReflectionResponse
	if reflectErr == nil {
		services, reflectErr = reflect.Recv()
	}
	if err := conn.Close(); err != nil {
		t.Error(err)
	}
	Stop(s, 5*time.Second) // the log is complete

	if e := FromError(panicked); e == nil || e.Reason != ReasonInternal || strings.Contains(e.Message, "boom") {
		t.Errorf("a panic arrived as %v", panicked)
	}
	if !strings.Contains(log.String(), "boom") || !strings.Contains(log.String(), "serve_test.go") {
		t.Errorf("the log lacks the panic and its stack: %s", log.String())
	}
	if ReasonOf(plain) != ReasonInternal {
		t.Errorf("a plain error arrived as %v", plain)
	}
	if ReasonOf(missing) != ReasonUnimplemented {
		t.Errorf("a missing method arrived as %v", missing)
	}
	if healthErr != nil || health.GetStatus() != healthpb.HealthCheckResponse_SERVING {
		t.Errorf("health: %v %v", health, healthErr)
	}
	if reflectErr != nil || len(services.GetListServicesResponse().GetService()) < 3 {
		t.Errorf("reflection: %v %v", services, reflectErr)
	}
}

type waiting struct {
	pb.UnimplementedClusterServer
	entered chan struct{}
}

func (w waiting) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	close(w.entered)
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestStopAbortsCallsAfterGracePeriod(t *testing.T) {
	s := NewServer(ServerOptions{Logger: hclog.NewNullLogger()})
	w := waiting{entered: make(chan struct{})}
	pb.RegisterClusterServer(s, w)
	conn := dialConn(t, serve(t, s))
	called := make(chan error, 1)
	go func() {
		_, err := pb.NewClusterClient(conn).Status(t.Context(), &pb.StatusRequest{})
		called <- err
	}()
	<-w.entered
	Stop(s, 10*time.Millisecond)
	if err := <-called; ReasonOf(err) != ReasonConnectionLost {
		t.Errorf("the call ended with %v", err)
	}
}

package concordatgrpc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

const receipt = "bank=a:12345678:q"

var keys = wire.Keys{wire.NewSecret(strings.Repeat("k", 32))}

// joining returns the server options for a service that applies route to its Check method.
func joining(t *testing.T, route concordat.Route) []grpc.ServerOption {
	service, err := concordat.NewService(concordat.ServiceConfig{SigningKeys: []string{keys[0]()}, Routes: map[string]concordat.Route{"/grpc.health.v1.Health/Check": route}})
	if err != nil {
		t.Fatal(err)
	}
	return ServerOptions(service)
}

// start runs a server that calls handler for each unary call, and returns its client.
func start(t *testing.T, options []grpc.ServerOption, handler func(context.Context) error) grpc_health_v1.HealthClient {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(append(options, grpc.ChainUnaryInterceptor(func(ctx context.Context, _ any, _ *grpc.UnaryServerInfo, _ grpc.UnaryHandler) (any, error) {
		return &grpc_health_v1.HealthCheckResponse{}, handler(ctx)
	}))...)
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	conn, err := grpc.NewClient(listener.Addr().String(), append(DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return grpc_health_v1.NewHealthClient(conn)
}

func run(t *testing.T) *request.Request {
	run := wire.Run{ID: "a", Run: "12345678", Timeout: time.Minute, LockWait: time.Second, Expires: time.Now().Add(time.Minute)}
	r := request.Start(context.Background(), request.Config{Run: run, Keys: keys})
	t.Cleanup(r.Close)
	return r
}

// In TestCalls, a caller calls a service with the interceptors, which calls a server that returns the given trailer.
func TestCalls(t *testing.T) {
	own := status.Error(codes.NotFound, "own")
	for _, c := range []struct {
		trailer  string
		returned error // what the service returns, regardless of its own call's error
		code     codes.Code
		failure  error
		receipts string
	}{
		{"none", nil, codes.OK, nil, "[]"},
		{"1 " + receipt, nil, codes.OK, nil, "[" + receipt + "]"},
		{"1 " + receipt, own, codes.NotFound, nil, "[]"},
		{"failed conflict", nil, codes.Aborted, concordat.ErrConflict, "[]"},
		{"failed conflict", own, codes.NotFound, concordat.ErrConflict, "[]"},
		{"failed second-call bank", nil, codes.Unknown, concordat.ErrSecondCall, "[]"},
		{"", nil, codes.Unknown, concordat.ErrMissingReceipt, "[]"},
	} {
		last := start(t, nil, func(ctx context.Context) error {
			run, signed, err := keys.Verify("POST", metadata.ValueFromIncomingContext(ctx, transactionKey), time.Now())
			if err != nil || run.LockWait != time.Second {
				t.Errorf("the last server got %+v, %v", run, err)
			}
			if c.trailer == "" {
				return nil
			}
			return grpc.SetTrailer(ctx, metadata.Pairs(receiptsKey, signed.SignResponse(c.trailer)))
		})
		service := start(t, joining(t, concordat.Route{Incoming: concordat.Accept}), func(ctx context.Context) error {
			md, _ := metadata.FromIncomingContext(ctx)
			_, _ = last.Check(metadata.NewOutgoingContext(ctx, md), nil) // as a proxy does
			return c.returned
		})
		r := run(t)
		_, err := service.Check(r.Context(), nil)
		if status.Code(err) != c.code || c.code == codes.Unknown && !errors.Is(err, c.failure) || !errors.Is(r.Err(), c.failure) || fmt.Sprint(r.Effects.Summary().Receipts) != c.receipts {
			t.Errorf("%+v: got %v, the failure %v and %v", c, err, r.Err(), r.Effects.Summary().Receipts)
		}
	}
}

func TestReportedStatuses(t *testing.T) {
	var shared struct {
		GRPC []struct {
			Code      codes.Code
			Call      int
			EndOfHold int `json:"end_of_hold"`
		}
	}
	text, err := os.ReadFile("../../testdata/reports.json")
	if err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(text, &shared); err != nil || len(shared.GRPC) == 0 {
		t.Fatalf("no cases: %v", err)
	}

	for _, c := range shared.GRPC {
		answer := status.Error(c.Code, "own")
		service := start(t, joining(t, concordat.Route{Incoming: concordat.Accept}), func(context.Context) error { return answer })
		r := run(t)
		_, _ = service.Check(r.Context(), nil)
		if got := r.Calls.Log.Calls()[0].Status; got != c.Call || r.Err() != nil || r.Failures.Unavailable() != (got == 503) {
			t.Errorf("%v: got the status %d and the failure %v, want %d", c.Code, got, r.Err(), c.Call)
		}
		if got := httpStatus(answer); got != c.EndOfHold {
			t.Errorf("%v: got the status %d at the end of a hold, want %d", c.Code, got, c.EndOfHold)
		}
	}
}

func TestCanceledCallIsReportedAsUnanswered(t *testing.T) {
	r := run(t)
	ctx, cancel := context.WithCancel(r.Context())
	hangs := start(t, nil, func(ctx context.Context) error {
		cancel()
		<-ctx.Done()
		return ctx.Err()
	})
	_, _ = hangs.Check(ctx, nil)
	if got := r.Calls.Log.Calls()[0].Status; got != 0 || r.Failures.Unavailable() {
		t.Errorf("got the status %d, and unavailable = %v", got, r.Failures.Unavailable())
	}
}

func TestMethodThatIsNotNamedRefuses(t *testing.T) {
	service, err := concordat.NewService(concordat.ServiceConfig{SigningKeys: []string{keys[0]()}})
	if err != nil {
		t.Fatal(err)
	}

	r := run(t)
	_, _ = start(t, ServerOptions(service), nil).Check(r.Context(), nil)
	if !strings.Contains(fmt.Sprint(r.Err()), "ServiceConfig.Routes") {
		t.Errorf("the run has the failure %v, want one that names the setting", r.Err())
	}
}

func TestHandlerDoesNotSeeTheHeader(t *testing.T) {
	for incoming, want := range map[concordat.Incoming]error{concordat.Accept: nil, concordat.Ignore: concordat.ErrMissingReceipt} {
		service := start(t, joining(t, concordat.Route{Incoming: incoming}), func(ctx context.Context) error {
			if seen := metadata.ValueFromIncomingContext(ctx, transactionKey); seen != nil {
				t.Errorf("the handler sees %q", seen)
			}
			return nil
		})
		if _, err := service.Check(run(t).Context(), nil); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

func TestOutsideARun(t *testing.T) {
	service := start(t, joining(t, concordat.Route{Incoming: concordat.Require}), nil)
	copied := metadata.AppendToOutgoingContext(run(t).Context(), transactionKey, "a:12345678")
	for want, ctx := range map[string]context.Context{
		"no transaction":   concordat.Outside(copied),
		"PermissionDenied": metadata.AppendToOutgoingContext(context.Background(), transactionKey, "a"),
	} {
		if _, err := service.Check(ctx, nil); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}

func TestLaterInterceptorGetsTheApplicationsContextAndOptions(t *testing.T) {
	type spanKey struct{}
	var seen string
	trace := func(ctx context.Context, _ string, _, _ any, _ *grpc.ClientConn, _ grpc.UnaryInvoker, options ...grpc.CallOption) error {
		md, _ := metadata.FromOutgoingContext(ctx)
		seen = fmt.Sprint(ctx.Value(spanKey{}), md["tenant"], slices.Contains(options, grpc.UseCompressor("gzip")))
		return status.Error(codes.NotFound, "traced")
	}
	conn, err := grpc.NewClient("passthrough:///unused", append(DialOptions(),
		grpc.WithChainUnaryInterceptor(trace), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	for span, ctx := range map[string]context.Context{"outside": context.Background(), "inside": run(t).Context()} {
		ctx = metadata.AppendToOutgoingContext(context.WithValue(ctx, spanKey{}, span), "tenant", "ann")
		_, err := grpc_health_v1.NewHealthClient(conn).Check(ctx, nil, grpc.UseCompressor("gzip"))
		if want := span + "[ann] true"; seen != want || status.Code(err) != codes.NotFound {
			t.Errorf("the interceptor saw %q, want %q; the call returned %v", seen, want, err)
		}
	}
}

func TestStreamCannotBypassARouteThatRequiresATransaction(t *testing.T) {
	service, err := concordat.NewService(concordat.ServiceConfig{SigningKeys: []string{keys[0]()}, Default: concordat.Route{Incoming: concordat.Require}})
	if err != nil {
		t.Fatal(err)
	}

	stream, err := start(t, ServerOptions(service), nil).Watch(context.Background(), nil)
	if err == nil {
		_, err = stream.Recv()
	}
	if status.Code(err) != codes.InvalidArgument {
		t.Errorf("got %v", err)
	}
}

func TestStreamsTakeNoPart(t *testing.T) {
	service := start(t, joining(t, concordat.Route{Incoming: concordat.Accept}), nil)
	ctx := run(t).Context()
	for i, c := range []struct {
		ctx  context.Context
		want codes.Code
	}{
		{ctx, codes.FailedPrecondition},
		{metadata.AppendToOutgoingContext(context.Background(), transactionKey, "a:12345678"), codes.FailedPrecondition},
		{concordat.Outside(ctx), codes.OK},
	} {
		stream, err := service.Watch(c.ctx, nil)
		if err == nil {
			_, err = stream.Recv()
		}
		if status.Code(err) != c.want {
			t.Errorf("stream %d: got %v, want %v", i, err, c.want)
		}
	}
}

func TestServerWithoutRegisterIsNamedInTheError(t *testing.T) {
	service := start(t, nil, func(ctx context.Context) error {
		_, signed, _ := keys.Verify("POST", metadata.ValueFromIncomingContext(ctx, transactionKey), time.Now())
		return grpc.SetTrailer(ctx, metadata.Pairs(receiptsKey, signed.SignResponse("none;hold=orders@Holder7890123456.Step567890123456")))
	})
	run := wire.Run{ID: "a", Run: "12345678", Timeout: time.Minute, Expires: time.Now().Add(time.Minute), Hold: true}
	r := request.Start(context.Background(), request.Config{Run: run, Keys: keys})
	defer r.Close()

	if _, err := service.Check(r.Context(), nil); err != nil {
		t.Fatal(err)
	}
	if err := r.Prepare(); !errors.Is(err, concordat.ErrRollbackOnly) || !strings.Contains(err.Error(), "concordatgrpc.Register") {
		t.Errorf("got %v", err)
	}
}

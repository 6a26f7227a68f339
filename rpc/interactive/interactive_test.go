package interactive

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

var trip = Transaction{ID: "trip-7", Run: "k3v9x2qa", Priority: 42, IdleTimeout: 3 * time.Second}

const once, twice = "seats=1f2e3d4c.1.ffffffffffffffff", "seats=1f2e3d4c.2.fffffffffffffffe"

// A step is a handler, or a call to one.
type step = func(context.Context) error

// operation returns a step that reports like a store's Do.
func operation(header string) step {
	return func(ctx context.Context) error {
		s := FromContext(ctx)
		if s == nil {
			return nil
		}
		if err := s.Start(); err != nil {
			return err
		}
		report, err := ParseReport("", []string{header})
		s.Finish(report, "")
		return err
	}
}

func all(steps ...step) step {
	return func(ctx context.Context) (err error) {
		for _, s := range steps {
			err = errors.Join(err, s(ctx))
		}
		return err
	}
}

func fail(context.Context) error { return errors.New("failed") }

func callHTTP(t *testing.T, h http.Handler) step {
	server := httptest.NewServer(h)
	t.Cleanup(server.Close)
	return func(ctx context.Context) error {
		req, _ := http.NewRequestWithContext(ctx, http.MethodPost, server.URL, nil)
		resp, err := (&http.Client{Transport: Transport{Base: Transport{}}}).Do(req)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if _, err = io.ReadAll(resp.Body); resp.StatusCode != http.StatusOK {
			return errors.New(resp.Status)
		}
		return err
	}
}

func overHTTP(t *testing.T, handler step, takesPart bool) step {
	var h http.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := handler(r.Context()); err != nil {
			http.Error(w, err.Error(), http.StatusConflict)
		}
	})
	if takesPart {
		h = Middleware(h)
	}
	return callHTTP(t, h)
}

type grpcService struct {
	healthpb.UnimplementedHealthServer
	handler step
}

func (s grpcService) Check(ctx context.Context, _ *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	return &healthpb.HealthCheckResponse{}, s.handler(ctx)
}

func dialGRPC(t *testing.T, handler step, opts ...grpc.ServerOption) healthpb.HealthClient {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(opts...)
	healthpb.RegisterHealthServer(server, grpcService{handler: handler})
	go server.Serve(l)
	t.Cleanup(server.Stop)
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithChainUnaryInterceptor(UnaryClientInterceptor, UnaryClientInterceptor), grpc.WithStreamInterceptor(StreamClientInterceptor))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return healthpb.NewHealthClient(conn)
}

func overGRPC(t *testing.T, handler step, takesPart bool) step {
	var opts []grpc.ServerOption
	if takesPart {
		opts = append(opts, grpc.UnaryInterceptor(UnaryServerInterceptor))
	}
	c := dialGRPC(t, handler, opts...)
	return func(ctx context.Context) error {
		_, err := c.Check(ctx, &healthpb.HealthCheckRequest{})
		return err
	}
}

func expectRun(t *testing.T, name string, run step, want string, fails bool) {
	t.Helper()
	s := NewScope(trip)
	err := run(NewContext(t.Context(), s))
	if report, _ := s.End(); report.String() != want || (err != nil) != fails {
		t.Errorf("%s: report %q and error %v, want %q and error: %t", name, report, err, want, fails)
	}
}

func TestPropagation(t *testing.T) {
	for name, over := range map[string]func(*testing.T, step, bool) step{"http": overHTTP, "grpc": overGRPC} {
		t.Run(name, func(t *testing.T) {
			service := func(steps ...step) step { return over(t, all(steps...), true) }
			work, stranger := operation(once), over(t, all(), false)
			checkScope := func(ctx context.Context) error {
				if s := FromContext(ctx); s.Transaction != trip || s.Owner("seats") != "1f2e3d4c" {
					t.Errorf("the service sees %+v and owner %q", s.Transaction, s.Owner("seats"))
				}
				return nil
			}
			expectRun(t, "no work", service(), "none", false)
			expectRun(t, "two calls", all(service(work), service(service(checkScope), work)), twice, false)
			expectRun(t, "nested calls", service(overHTTP(t, work, true), overGRPC(t, work, true)), twice, false)
			expectRun(t, "failure without work", all(service(fail), service(work)), once, true)
			expectRun(t, "failure after work", service(service(work), fail), once+", rollback-only", true)
			expectRun(t, "conflict after work", service(work, service(operation("conflict"), fail)), once+", conflict", true)
			expectRun(t, "unfinished work", service(func(ctx context.Context) error { return FromContext(ctx).Start() }), "rollback-only", false)
			expectRun(t, "two owners", all(service(operation("seats=00000000.1.0000000000000001")), service(work)), once+", lost", false)
			expectRun(t, "no middleware", stranger, "missing-receipt", true)
			expectRun(t, "no middleware, and a conflict", service(stranger, operation("conflict")), "missing-receipt", true)
			expectRun(t, "failure without middleware", over(t, fail, false), "none", true)
			expectRun(t, "outside", func(ctx context.Context) error { return all(stranger, service(work))(Outside(ctx)) }, "none", false)
			expectRun(t, "after the end", func(ctx context.Context) error { FromContext(ctx).End(); return service(work)(ctx) }, "none", true)
		})
	}
}

func TestHTTPResponses(t *testing.T) {
	expectRun(t, "work after the response", callHTTP(t, Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.(http.Flusher).Flush()
		if err := operation(once)(r.Context()); !errors.Is(err, ErrEnded) {
			t.Errorf("got %v, want ErrEnded", err)
		}
	}))), "none", false)
	expectRun(t, "truncated body", callHTTP(t, Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_ = operation(once)(r.Context())
		w.Header().Set("Content-Length", "10")
	}))), once+", rollback-only", true)
	expectRun(t, "a proxy replaces the status", callHTTP(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set(ReceiptHeader, once)
		w.WriteHeader(http.StatusBadGateway)
	})), once+", rollback-only", true)
}

func TestStreamsCannotTakePart(t *testing.T) {
	_, err := dialGRPC(t, nil).Watch(NewContext(t.Context(), NewScope(trip)), &healthpb.HealthCheckRequest{})
	if status.Code(err) != codes.FailedPrecondition {
		t.Errorf("got %v, want FAILED_PRECONDITION", err)
	}
}

func TestInvalidHeaders(t *testing.T) {
	for _, c := range [][3]string{
		{TransactionHeader, "trip-7", "ID/RUN"},
		{TransactionHeader, "trip-7/short", "run: 8 to 32"},
		{TransactionHeader, "a'b/k3v9x2qa", "id: 1 to 48"},
		{OptionsHeader, "future=x, priority=-1", "priority=-1"},
		{OptionsHeader, "idle-timeout-ms=60001", "1ms to 1m0s"},
		{OwnersHeader, "seats=evil:80", "PARTICIPANT=OWNER"},
	} {
		r, w := httptest.NewRequest(http.MethodPost, "/", nil), httptest.NewRecorder()
		r.Header.Set(TransactionHeader, "trip-7/k3v9x2qa")
		r.Header.Set(c[0], c[1])
		Middleware(http.NotFoundHandler()).ServeHTTP(w, r)
		if w.Code != http.StatusBadRequest || !strings.Contains(w.Body.String(), c[2]) {
			t.Errorf("%s: %s: got %d %s, want 400 with %q", c[0], c[1], w.Code, w.Body, c[2])
		}
	}
}

// A report that a service accepts must mean the same to the caller, the node and the participant.
func FuzzReport(f *testing.F) {
	for _, seed := range []string{"", "none", once + ",none, " + twice, "lost, a=00000000.0.0000000000000000", "seats=1f2e3d4c.1.ff"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, header string) {
		report, err := ParseReport("", []string{header})
		if err != nil {
			return
		}
		if again, err := ParseReport("", []string{report.String()}); err != nil || again.String() != report.String() {
			t.Errorf("%q became %q, %v", report, again, err)
		}
		for _, r := range report.Receipts {
			if got, ok := ParsePayload(r.Payload()); !ok || got != r {
				t.Errorf("%v became %v", r, got)
			}
		}
	})
}

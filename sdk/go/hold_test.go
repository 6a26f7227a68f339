package concordat

import (
	"context"
	"database/sql"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// newService returns a service whose routes all take part, unless config names some.
func newService(t *testing.T, config ServiceConfig) *Service {
	config.Name = "orders"
	if config.Routes == nil {
		config.Default.Incoming = Accept
	}

	service, err := NewService(config)
	must(t, err)
	return service
}

func onAllRoutes(t testing.TB, handler http.Handler) http.Handler {
	service, err := NewService(ServiceConfig{Default: Route{Incoming: Accept}})
	must(t, err)
	return service.Middleware(handler)
}

// fetchAll returns a transaction function that calls each URL and ignores errors.
func fetchAll(urls ...string) func(context.Context) error {
	return func(ctx context.Context) error {
		for _, url := range urls {
			_, _, _ = fetch(ctx, url)
		}
		return nil
	}
}

func mentions(t *testing.T, err error, want string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("got the error %v, want one with %q", err, want)
	}
}

func TestEndOfAHoldAndPatternsWithMethods(t *testing.T) {
	w := newWorld(t)
	service := newService(t, ServiceConfig{Routes: map[string]Route{"GET /orders": {Incoming: Accept}}})
	mux := http.NewServeMux()
	mux.Handle("GET /orders", service.Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) { is(t, w.write(req.Context()), nil) })))

	url := serve(t, service.Middleware(mux)) + "/orders"
	_, err := w.Transaction(background, fetchAll(url, url), WithHold())
	must(t, err)
	equal(t, "steps", short(w.matching("UPDATE|"+steps)), "UPDATE UPDATE prepare submit")

	// Here the router answers OPTIONS before the middleware sees it.
	_, err = w.Transaction(background, fetchAll(serve(t, mux)+"/orders"), WithHold())
	mentions(t, err, "Configure it to forward OPTIONS")

	ended, cancel := context.WithCancel(background)
	cancel()
	_ = service.Drain(ended)
	equal(t, "connections in use after Drain", w.database.pool.Stats().InUse, 0)
}

func TestStreamedBodyReachesTheHolder(t *testing.T) {
	w := newWorld(t)
	handler := http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		body, _ := io.ReadAll(req.Body)
		w.add(string(body))
		is(t, w.write(req.Context()), nil)
	})
	replicas := []http.Handler{newService(t, ServiceConfig{}).Middleware(handler), newService(t, ServiceConfig{}).Middleware(handler)}
	var requests atomic.Int32
	url := serve(t, http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) { replicas[requests.Add(1)%2].ServeHTTP(rw, req) }))

	_, err := w.Transaction(background, func(ctx context.Context) error {
		for _, body := range []string{"body 1", "body 2"} {
			// Leaves GetBody nil.
			req, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, io.MultiReader(strings.NewReader(body)))
			resp, err := services.Do(req)
			must(t, err)
			resp.Body.Close()
		}
		return nil
	}, WithHold())
	must(t, err)
	equal(t, "bodies", w.matching("body ."), "body 1 | body 2")
	equal(t, "requests", requests.Load(), 5)
}

func TestHoldSkipsADeadReplica(t *testing.T) {
	w := newWorld(t)
	url := serve(t, newService(t, ServiceConfig{}).Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		is(t, w.write(req.Context()), nil)
	})))

	var dials atomic.Int32
	roundRobin := func(ctx context.Context, network, address string) (net.Conn, error) {
		if dials.Add(1)%2 == 0 {
			address = "127.0.0.1:2"
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}
	client := &http.Client{Transport: Transport(&http.Transport{DialContext: roundRobin, DisableKeepAlives: true})}

	_, err := w.Transaction(background, func(ctx context.Context) error {
		for range 2 {
			req, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader("body"))
			resp, err := client.Do(req)
			must(t, err)
			resp.Body.Close()
		}
		return nil
	}, WithHold())
	must(t, err)
	equal(t, "steps", short(w.matching("UPDATE|"+steps)), "UPDATE UPDATE prepare submit")
	equal(t, "dials", dials.Load(), 5)
}

func TestTransactionOfAnEarlierCallCannotReachTheHold(t *testing.T) {
	w := newWorld(t)
	var kept atomic.Pointer[sql.Tx]
	url := serve(t, newService(t, ServiceConfig{}).Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		is(t, w.write(req.Context()), nil)
		if tx := kept.Load(); tx != nil {
			_, err := tx.Exec("DELETE")
			is(t, err, ErrNoTransaction)
			is(t, tx.Rollback(), nil)
			return
		}

		tx, err := w.db.BeginTx(context.WithoutCancel(req.Context()), nil)
		is(t, err, nil)
		kept.Store(tx)
	})))

	_, err := w.Transaction(background, fetchAll(url, url), WithHold())
	must(t, err)
	equal(t, "statements", w.matching("UPDATE|DELETE|ROLLBACK"), "UPDATE | UPDATE")
}

func TestAdapterThatCannotEndAHold(t *testing.T) {
	call := request.Call{Send: func(context.Context, wire.Try) wire.Reply { t.Error("sent"); return wire.Reply{} }}
	_, err := newWorld(t).Transaction(background, call.Do, WithHold())
	mentions(t, err, "cannot hold")
}

func TestServiceThatCannotHold(t *testing.T) {
	off := 0
	elsewhere := wire.Ticket{Name: "orders", Holder: "Holder7890123456", Step: "Step567890123456"}
	var full wire.Tickets
	for i := range 32 {
		full = append(full, wire.Ticket{Name: fmt.Sprint("service", i), State: wire.Busy})
	}

	for name, c := range map[string]struct {
		config   ServiceConfig
		tickets  wire.Tickets
		receipts string
	}{
		"without a name":       {ServiceConfig{}, nil, "failed rollback-only"},
		"with holds off":       {ServiceConfig{Name: "orders", MaxHolds: &off}, wire.Tickets{elsewhere}, receipt},
		"beside 32 more holds": {ServiceConfig{Name: "orders"}, full, "failed rollback-only"},
	} {
		w := newWorld(t)
		c.config.Default.Incoming = Accept
		service, err := NewService(c.config)
		must(t, err)
		url := serve(t, service.Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) { _ = w.write(req.Context()) })))

		resp, _, err := fetch(background, url, headerOf(wire.Run{Hold: true, Tickets: c.tickets}))
		must(t, err)
		got, _, _ := strings.Cut(resp.Header.Get(ReceiptsHeader), ";")
		equal(t, name, got, c.receipts)
	}
}

func TestFailedCallStaysInItsHold(t *testing.T) {
	w := newWorld(t)
	url := serve(t, newService(t, ServiceConfig{}).Middleware(http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) {
		is(t, w.write(req.Context()), nil)
		if req.URL.Path == "/missing" {
			http.NotFound(rw, req)
		}
	})))

	_, err := w.Transaction(background, fetchAll(url+"/missing", url), WithHold())
	must(t, err)
	equal(t, "statements", w.matching("BEGIN|UPDATE|ROLLBACK.*"), "BEGIN | UPDATE | ROLLBACK TO SAVEPOINT concordat_call_1 | UPDATE")

	w.database.fail("ROLLBACK TO", postgresError("3B001"))
	_, err = w.Transaction(background, fetchAll(url+"/missing", url), WithHold(), WithMaxRetries(0))
	is(t, err, ErrConflict)
}

// serveLateError imitates a framework that renders a handler's error after the middleware has treated the empty
// response as a success.
func serveLateError(t *testing.T, w *world, route Route) (url string) {
	service := newService(t, ServiceConfig{Default: route})
	return serve(t, http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) {
		service.Middleware(http.HandlerFunc(func(inner http.ResponseWriter, req *http.Request) {
			_, err := w.db.ExecContext(req.Context(), "UPDATE tokens SET used = true; SELECT 1")
			is(t, err, nil)
			rw = inner
		})).ServeHTTP(rw, req)
		http.NotFound(rw, req)
	}))
}

func TestLateErrorStatusReportsADiscardedWrite(t *testing.T) {
	w := newWorld(t)
	_, err := w.Transaction(background, fetchAll(serveLateError(t, w, Route{})))
	mentions(t, err, "declined the call")
}

func TestLateErrorStatusReportsProtectedReads(t *testing.T) {
	w := newWorld(t)
	w.database.protectedReads = "bank"
	url := serveLateError(t, w, Route{DiscardDeclinedWrites: true})

	readThenWrite := func(ctx context.Context) error {
		_, _, err := fetch(ctx, url)
		is(t, err, nil)
		return w.write(ctx)
	}
	_, err := w.Transaction(background, readThenWrite)
	is(t, err, ErrSecondCall)
	_, err = w.Transaction(background, readThenWrite, WithHold())
	is(t, err, ErrSecondCall)
}

func TestFailedCallReportsTheReadsOfALostConnection(t *testing.T) {
	w := newWorld(t)
	url := serve(t, newService(t, ServiceConfig{}).Middleware(http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) {
		_, err := w.db.ExecContext(req.Context(), "SELECT 1")
		is(t, err, nil)
		w.database.fail("ROLLBACK", io.ErrUnexpectedEOF)
		http.NotFound(rw, req)
	})))
	readThenWrite := func(ctx context.Context) error {
		_, _, _ = fetch(ctx, url)
		return w.write(ctx)
	}

	_, err := w.Transaction(background, readThenWrite, WithMaxRetries(0))
	is(t, err, nil)

	w.database.protectedReads = "bank"
	_, err = w.Transaction(background, readThenWrite, WithMaxRetries(0))
	is(t, err, ErrSecondCall)
	equal(t, "connections in use", w.database.pool.Stats().InUse, 0)
}

func TestBranchOfAForgottenStepStaysOpen(t *testing.T) {
	w := newWorld(t)
	_, shop := openDatabase(t, &journal{}, "shop")
	service := newService(t, ServiceConfig{}).Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		_, err := shop.ExecContext(req.Context(), "UPDATE")
		is(t, err, nil)
		if req.URL.Path == "/both" {
			is(t, w.write(req.Context()), nil)
		}
	}))
	url := serve(t, service)
	gateway := serve(t, http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) {
		service.ServeHTTP(httptest.NewRecorder(), req)
		rw.WriteHeader(http.StatusBadGateway)
	}))

	_, err := w.Transaction(background, fetchAll(url, gateway+"/both", gateway+"/both", url+"/both"), WithHold())
	must(t, err)
	equal(t, "statements", w.matching(`BEGIN|UPDATE|ROLLBACK[\w ]*`),
		"BEGIN | UPDATE | ROLLBACK TO SAVEPOINT concordat_call_1 | UPDATE | ROLLBACK TO SAVEPOINT concordat_call_2 | UPDATE")
}

// An earlier call's write must not be attributed to a later shared read.
func TestFailingReadIsOrdinaryAfterAnEarlierCallHasWrittenThroughAView(t *testing.T) {
	for _, status := range []int{http.StatusOK, http.StatusNotFound} {
		w := newWorld(t)
		mux := http.NewServeMux()
		mux.HandleFunc("/view", func(rw http.ResponseWriter, req *http.Request) {
			_, err := w.db.ExecContext(req.Context(), "TABLE writes")
			is(t, err, nil)
			rw.WriteHeader(status)
		})
		mux.HandleFunc("/reads", func(_ http.ResponseWriter, req *http.Request) {
			_, err := w.db.ExecContext(req.Context(), "TABLE a")
			is(t, err, nil)
			_, err = w.db.ExecContext(req.Context(), "TABLE missing")
			mentions(t, err, "42P01")
		})
		w.database.fail("TABLE missing", postgresError("42P01"))

		url := serve(t, newService(t, ServiceConfig{}).Middleware(mux))
		if _, err := w.Transaction(background, fetchAll(url+"/view", url+"/reads"), WithHold()); err != nil {
			t.Errorf("after status %d: %v", status, err)
		}
	}
}

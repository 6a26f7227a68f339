package concordat

import (
	"context"
	"database/sql"
	"errors"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

func TestRoutes(t *testing.T) {
	service, err := NewService(ServiceConfig{
		Routes: map[string]Route{
			"/open/":           {Incoming: Accept},
			"POST /items/{id}": {Incoming: Accept},
			"/list":            {Incoming: Accept},
			"/list/":           {Incoming: Ignore},
			"/required":        {Incoming: Require},
		},
	})
	must(t, err)

	for request, want := range map[string]string{
		"GET /other":           "refused",
		"GET /open/a":          "joined",
		"PUT /open/a":          "joined",
		"GET /%6Fpen//a":       "joined",
		"GET /open/../other":   "refused",
		"GET /other/../open/a": "refused",
		"POST /items/a":        "joined",
		"POST /items/a/":       "joined",
		"POST /items/a%2Fb":    "refused",
		"GET /open/a%2Fb":      "joined",
		"GET /list%2Fall":      "refused",
		"GET /list":            "joined",
		"GET /list/":           "ignored",
		"DELETE /items/1":      "refused",
		"GET /required":        "joined",
	} {
		method, path, _ := strings.Cut(request, " ")
		req := httptest.NewRequest(method, path, nil)
		resp := httptest.NewRecorder()
		got := "refused"
		req.Header.Set(TransactionHeader, newHeaderFor(method))

		service.Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
			got = map[bool]string{true: "joined", false: "ignored"}[InTransaction(req.Context())]
		})).ServeHTTP(resp, req)
		equal(t, request, got, want)
		equal(t, request+" has status 403", resp.Code == http.StatusForbidden, want == "refused")
	}
}

func TestDotSegmentsAreRefusedAlsoIfAllRoutesTakePart(t *testing.T) {
	service, err := NewService(ServiceConfig{Default: Route{Incoming: Accept}})
	must(t, err)

	for _, path := range []string{"/open/%2e%2e/other", "/open/./a"} {
		_, _, answer := service.service.Join(background, "GET", path, http.Header{TransactionHeader: {newHeaderFor("GET")}})
		equal(t, path+" is refused", answer != nil && answer.Status == http.StatusForbidden, true)
	}
}

func TestInvalidServiceIsRejected(t *testing.T) {
	two, negative := 2, -1
	for _, c := range []struct {
		ServiceConfig
		want string
	}{
		{ServiceConfig{Routes: map[string]Route{"/orders": {}}}, "Incoming"},
		{ServiceConfig{Routes: map[string]Route{"/orders": {Incoming: Accept, Isolation: sql.LevelLinearizable}}}, "isolation"},
		{ServiceConfig{Default: Route{Isolation: sql.LevelLinearizable}}, "isolation"},
		{ServiceConfig{SigningKeys: []string{"short"}}, "32"},
		{ServiceConfig{Name: "orders;read-only"}, "Name"},
		{ServiceConfig{MaxHolds: &two}, "no name"},
		{ServiceConfig{Name: "orders", MaxHolds: &negative}, "negative"},
	} {
		_, err := NewService(c.ServiceConfig)
		mentions(t, err, c.want)
	}
}

func TestServiceWithoutAKeyIsRejected(t *testing.T) {
	t.Setenv("CONCORDAT_SIGNING_KEYS", "")

	accepting := ServiceConfig{Routes: map[string]Route{"/orders": {Incoming: Accept}}}
	for _, config := range []ServiceConfig{accepting, {Default: Route{Incoming: Require}}} {
		_, err := NewService(config)
		mentions(t, err, "CONCORDAT_SIGNING_KEYS")
	}

	_, err := NewService(ServiceConfig{Default: Route{Incoming: Ignore}})
	must(t, err)

	newTestClient(t, TestConfig{})
	_, err = NewService(accepting)
	must(t, err)
}

func TestServiceThatHasWrappedNothingFails(t *testing.T) {
	defer request.HasWrapped.Store(true)

	for wrapped, wrap := range map[string]func(){
		"nothing":  func() {},
		"a pool":   func() { newWorld(t) },
		"a client": func() { Transport(nil) },
	} {
		newWorld(t) // sets the signing key
		request.HasWrapped.Store(false)
		wrap()

		req := httptest.NewRequest("POST", "/", nil)
		resp := httptest.NewRecorder()
		req.Header.Set(TransactionHeader, newHeaderFor("POST"))
		onAllRoutes(t, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})).ServeHTTP(resp, req)
		equal(t, "failed with "+wrapped, strings.HasPrefix(resp.Header().Get(ReceiptsHeader), "failed rollback-only"), wrapped == "nothing")
	}
}

func TestWarningIsLoggedOnceForEachPatternOfTheRouter(t *testing.T) {
	newWorld(t)
	var logged strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&logged)

	mux := http.NewServeMux()
	mux.HandleFunc("/orders/{id}", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("/quotes", func(http.ResponseWriter, *http.Request) {})
	handler := onAllRoutes(t, mux)

	for _, path := range []string{"/orders/1", "/orders/2", "/quotes"} {
		req := httptest.NewRequest("POST", path, nil)
		req.Header.Set(TransactionHeader, newHeaderFor("POST"))
		handler.ServeHTTP(httptest.NewRecorder(), req)
		equal(t, path+" is logged", strings.Contains(logged.String(), path), path != "/orders/2")
	}
}

func TestPatternsThatWouldNeverMatch(t *testing.T) {
	for _, pattern := range []string{"example.com/a", "POST example.com/a", "/orders/:id", "/files/*"} {
		_, err := NewService(ServiceConfig{Routes: map[string]Route{pattern: {Incoming: Accept}}})
		equal(t, pattern+" is rejected", err != nil, true)
	}
}

func TestInnerServiceVerifiesWithItsOwnKeys(t *testing.T) {
	inner, err := NewService(ServiceConfig{Default: Route{Incoming: Accept}, SigningKeys: []string{strings.Repeat("x", 32)}})
	must(t, err)

	resp, _, err := fetch(background, serve(t, onAllRoutes(t, inner.Middleware(http.NotFoundHandler()))), newHeader())
	must(t, err)
	equal(t, "status", resp.StatusCode, http.StatusForbidden)
}

func TestInnerServiceRefusesWhatItsRouteCannotDo(t *testing.T) {
	for want, inner := range map[string]Route{
		"does not declare": {Incoming: Accept},
		"independent":      {Incoming: Accept, Isolation: sql.LevelSerializable, Independent: true},
	} {
		never := http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("the handler runs") })
		outer := newService(t, ServiceConfig{Default: Route{Isolation: sql.LevelSerializable}})
		url := serve(t, outer.Middleware(newService(t, ServiceConfig{Default: inner}).Middleware(never)))

		resp, body, err := fetch(background, url, headerOf(wire.Run{Serializable: true}))
		must(t, err)
		equal(t, want+": status", resp.StatusCode, http.StatusForbidden)
		mentions(t, errors.New(body), want)
	}
}

// A transport that calls a handler in the same process passes on the context of its own run.
func TestHeaderOfAnotherRunIsNotServedInTheRunOfTheContext(t *testing.T) {
	req := httptest.NewRequest("GET", "/", nil)
	req.Header.Set(TransactionHeader, "forged")
	resp := httptest.NewRecorder()
	handler := onAllRoutes(t, http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("the handler runs") }))

	_, err := newWorld(t).Transaction(background, func(ctx context.Context) error {
		handler.ServeHTTP(resp, req.WithContext(ctx))
		return nil
	})
	must(t, err)
	equal(t, "status", resp.Code, http.StatusForbidden)
}

func TestOuterMiddlewareSeesThePattern(t *testing.T) {
	mux := http.NewServeMux()
	mux.Handle("/items/{id}", http.NotFoundHandler())
	req := httptest.NewRequest("GET", "/items/1", nil)

	onAllRoutes(t, mux).ServeHTTP(httptest.NewRecorder(), req)
	equal(t, "pattern", req.Pattern, "/items/{id}")
}

// A strict pool accepts an ordinary request's context, but not inside a transaction that the handler has begun.
func TestHandlersContextInsideItsTransaction(t *testing.T) {
	w := newWorld(t)
	_, w.db = openDatabase(t, w.journal, "bank")

	onAllRoutes(t, http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		outer := req.Context()
		_, err := w.Transaction(outer, func(context.Context) error { return w.write(outer) })
		is(t, err, ErrNoTransaction)

		tx, err := w.db.BeginTx(outer, nil)
		must(t, err)
		_, err = w.Transaction(outer, func(ctx context.Context) error { _, err := tx.ExecContext(ctx, "UPDATE a"); return err })
		is(t, err, ErrRollbackOnly)

		must(t, errors.Join(tx.Rollback(), w.write(outer)))
	})).ServeHTTP(httptest.NewRecorder(), httptest.NewRequest("POST", "/", nil))
	equal(t, "statements", w.matching("UPDATE"), "UPDATE")
}

func TestHandlerThatIsCalledDirectlyStaysInTheRun(t *testing.T) {
	w := newWorld(t)
	handler := onAllRoutes(t, http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) { must(t, w.write(req.Context())) }))

	_, err := w.Transaction(background, func(ctx context.Context) error {
		handler.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, "POST", "/", nil))
		return nil
	})
	must(t, err)
	equal(t, "steps", short(w.matching(steps)), "prepare submit commit")
}

func TestRefusalsAreLoggedWithinBounds(t *testing.T) {
	var logged strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&logged)

	handler := newService(t, ServiceConfig{}).Middleware(http.NotFoundHandler())
	for _, id := range strings.Fields("a a <b> c d e f g h i j k l") {
		req := httptest.NewRequest(http.MethodGet, "/", nil)
		req.Header.Set(TransactionHeader, id+":12345678")
		handler.ServeHTTP(httptest.NewRecorder(), req)
	}
	for text, want := range map[string]int{"[invalid-header]\n": 10, "transaction a is refused": 1, "<b>": 0} {
		equal(t, text, strings.Count(logged.String(), text), want)
	}
}

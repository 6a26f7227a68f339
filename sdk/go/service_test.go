package concordat

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestRoutes(t *testing.T) {
	service, err := NewService(ServiceConfig{
		Default: Route{Incoming: Refuse},
		Routes: map[string]Route{
			"/open/":           {Incoming: Accept},
			"/open/checkout":   {},
			"POST /items/{id}": {Incoming: Accept, AllowNoWork: true},
			"/open/list":       {Incoming: Accept},
			"/open/list/":      {},
			"/required":        {Incoming: Require},
		},
	})
	must(t, err)

	for request, want := range map[string]int{
		"GET /other":           403,
		"GET /open/a":          200,
		"PUT /open/a":          500,
		"GET /open/checkout":   403,
		"GET /open/checkout/":  403,
		"GET /open//checkout":  403,
		"GET /open/%63heckout": 403,
		"GET /open/../other":   403,
		"GET /other/../open/a": 403,
		"POST /items/a":        200,
		"POST /items/a%2Fb":    403,
		"GET /open/a%2Fb":      200,
		"GET /open/list%2Fall": 403,
		"GET /open/list":       200,
		"GET /open/list/":      403,
		"DELETE /items/1":      403,
		"GET /required":        500,
	} {
		method, path, _ := strings.Cut(request, " ")
		req, resp, ran := httptest.NewRequest(method, path, nil), httptest.NewRecorder(), false
		req.Header.Set(TransactionHeader, newHeader())

		service.Middleware(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { ran = true })).ServeHTTP(resp, req)
		equal(t, request, resp.Code, want)
		equal(t, request+" has run", ran, want != 403)
	}
}

func TestPatternsThatWouldNeverMatch(t *testing.T) {
	for _, pattern := range []string{"example.com/a", "POST example.com/a", "/orders/:id", "/files/*"} {
		_, err := NewService(ServiceConfig{Routes: map[string]Route{pattern: {}}})
		equal(t, pattern+" is rejected", err != nil, true)
	}
}

func TestInnerServiceVerifiesWithItsOwnKeys(t *testing.T) {
	inner, err := NewService(ServiceConfig{SigningKeys: []string{strings.Repeat("x", 32)}})
	must(t, err)

	resp, _, err := fetch(background, serve(t, Middleware(inner.Middleware(http.NotFoundHandler()))), newHeader())
	must(t, err)
	equal(t, "status", resp.StatusCode, http.StatusForbidden)
}

func TestOuterMiddlewareSeesThePattern(t *testing.T) {
	mux := http.NewServeMux()
	mux.Handle("/items/{id}", http.NotFoundHandler())
	req := httptest.NewRequest("GET", "/items/1", nil)

	Middleware(mux).ServeHTTP(httptest.NewRecorder(), req)
	equal(t, "pattern", req.Pattern, "/items/{id}")
}

// An ordinary request may use a strict pool. That must not let its work escape a transaction that it begins.
func TestHandlersContextInsideItsTransaction(t *testing.T) {
	w := newWorld(t)
	_, w.db = openDatabase(t, w.journal, "bank")

	Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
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
	handler := Middleware(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) { must(t, w.write(req.Context())) }))

	_, err := w.Transaction(background, func(ctx context.Context) error {
		handler.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, "POST", "/", nil))
		return nil
	})
	must(t, err)
	equal(t, "steps", short(w.matching(steps)), "prepare submit commit")
}

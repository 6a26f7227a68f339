package pools

import (
	"context"
	"net/http"
	"testing"

	"github.com/concordat-tx/concordat/test/sdk/harness"
)

func testFiber(t *testing.T, _ *harness.Database, run runner) {
	handled := make(chan struct{}, 2)
	url := serve(t, HTTPMiddleware(newService(t).Middleware, func() { handled <- struct{}{} }))

	mentions(t, run(t, func(ctx context.Context) { post(ctx, url) }), "uses Fiber")
	if status := post(t.Context(), url); status != http.StatusOK || len(handled) != 1 {
		t.Errorf("only the request without a transaction must be served; it got status %d, and the handler ran %d times", status, len(handled))
	}
}

// HTTPMiddleware has the name, the file and the behavior of Fiber's adaptor, which saves the tests from compiling Fiber.
//
//line github.com/gofiber/fiber/v2/middleware/adaptor/adaptor.go:1
func HTTPMiddleware(middleware func(http.Handler) http.Handler, handler func()) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		passed := false
		middleware(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { passed = true })).ServeHTTP(w, r)
		if passed {
			handler()
		}
	}
}

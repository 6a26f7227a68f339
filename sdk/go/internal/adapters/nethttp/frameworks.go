package nethttp

import (
	"context"
	"net/http"
	"reflect"
	"regexp"
	"runtime"
	"strings"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// The middleware normally decides from the HTTP status whether a handler's work may commit. That is not enough with gin
// and Echo, where a handler can write a success status and then fail without changing that status. Their adapters
// therefore report failures through WatchHandler. This file also detects a missing adapter, so that the middleware can
// refuse to commit work that may have failed.

// WatchHandler lets a framework adapter report a handler's failure. See adapter.WatchHandler.
func WatchHandler(ctx context.Context, pattern string) (failed func()) {
	outcome, ok := ctx.Value(handlerOutcomeKey{}).(*handlerOutcome)
	if !ok {
		return func() {}
	}

	outcome.watched.Store(true)
	outcome.pattern.Store(pattern)
	return func() { outcome.failed.Store(true) }
}

// handlerOutcome records what a framework adapter has reported about a handler.
type handlerOutcome struct {
	watched atomic.Bool  // an adapter has called WatchHandler
	failed  atomic.Bool  // the handler returned an error or panicked
	pattern atomic.Value // the route pattern as a string; set by WatchHandler
}

type handlerOutcomeKey struct{}

var errHiddenFailures = wire.Errorf("handler-failed", "concordat: rollback-only: gin and Echo hide the failure of a handler that has written its status, so partial work could commit; "+
	"add router.Use(concordatgin.ReportErrors) after the recovery middleware and before the routes, or call concordatecho.ReportErrors(e) with Echo 4 or concordatecho5.ReportErrors(e) with Echo 5")

// frameworkCode matches stack frames from gin and Echo. It is also applied to file names, because an inlined closure
// takes the name of the function into which it was inlined.
var frameworkCode = regexp.MustCompile(`github\.com/(gin-gonic/gin|labstack/echo)[./@]`)

// lacksAdapter reports whether the handler runs under gin or Echo without the matching adapter. It inspects the call
// stack, so it must be called while the handler is writing its status. Requests with an adapter skip the inspection.
func (o *handlerOutcome) lacksAdapter() bool {
	if o.watched.Load() {
		return false
	}

	var callers [64]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(2, callers[:])])
	for {
		frame, more := frames.Next()
		switch {
		case !more, strings.HasSuffix(frame.Function, "/adapters/nethttp.serveWith"): // stop at our own middleware
			return false
		case frameworkCode.MatchString(frame.Function + " " + frame.File):
			return true
		}
	}
}

var errFiber = wire.Errorf("unsupported-framework", "this service uses Fiber, which runs its handlers after the middleware has returned, so their writes would commit outside the transaction; serve this route with net/http")

// isFiberAdaptor reports whether next is the placeholder that Fiber's adaptor.HTTPMiddleware passes to a middleware.
func isFiberAdaptor(next http.Handler) bool {
	handler, ok := next.(http.HandlerFunc)
	if !ok {
		return false
	}

	function := runtime.FuncForPC(reflect.ValueOf(handler).Pointer())
	if !strings.Contains(function.Name(), ".HTTPMiddleware.") {
		return false
	}
	file, _ := function.FileLine(function.Entry())
	return strings.Contains(function.Name()+" "+file, "github.com/gofiber/")
}

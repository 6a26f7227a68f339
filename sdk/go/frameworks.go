package concordat

// gin and Echo keep a successful status if the handler fails after it has written one, so an http.Handler around them
// cannot see that failure. The adapters below can. They are generic, so that this module needs neither framework.

import (
	"errors"
	"net/http"
	"reflect"
	"regexp"
	"runtime"
	"strings"
	"sync/atomic"
)

// GinErrors is a middleware for gin that rolls a request back after a panic or c.Error, whatever its status is.
// Without it, requests in a transaction fail. Add it after the recovery:
//
//	router := gin.Default()
//	router.Use(concordat.GinErrors)
//	http.ListenAndServe(":8080", service.Middleware(router))
func GinErrors[Context interface{ Next() }](c Context) {
	fields := reflect.ValueOf(c).Elem() // a constraint cannot name fields
	watchHandler(fields.FieldByName("Request").Interface().(*http.Request), func() (failed bool) {
		c.Next()
		return fields.FieldByName("Errors").Len() > 0
	})
}

// EchoErrors is a middleware for Echo that rolls a request back if its handler returns an error or panics, whatever its
// status is. Without it, requests in a transaction fail. Add it last:
//
//	e.Use(echo.WrapMiddleware(service.Middleware))
//	e.Use(middleware.Recover(), middleware.CORS())
//	e.Use(concordat.EchoErrors)
func EchoErrors[Handler ~func(Context) error, Context interface{ Request() *http.Request }](next Handler) Handler {
	return func(c Context) (err error) {
		watchHandler(c.Request(), func() (failed bool) {
			err = next(c)
			return err != nil
		})
		return err
	}
}

// handlerOutcome is what an adapter has seen of a handler.
type handlerOutcome struct{ watched, ended, failed atomic.Bool }

type handlerOutcomeKey struct{}

func watchHandler(req *http.Request, handler func() (failed bool)) {
	failed := true // also after a panic
	if outcome, ok := req.Context().Value(handlerOutcomeKey{}).(*handlerOutcome); ok {
		outcome.watched.Store(true)
		defer func() {
			outcome.failed.CompareAndSwap(false, failed)
			outcome.ended.Store(true)
		}()
	}
	failed = handler()
}

var (
	errHiddenFailures = errors.New("concordat: rollback-only: gin and Echo hide the failure of a handler that has written its status, so partial work could commit; " +
		"add Use(concordat.GinErrors) or Use(concordat.EchoErrors) after the recovery middleware and before the routes")

	// A closure is named after the function into which it was inlined, so its file must be matched too.
	frameworkCode = regexp.MustCompile(`github\.com/(gin-gonic/gin|labstack/echo)[./@]`)
	ownPackage    = reflect.TypeFor[handlerOutcome]().PkgPath()
)

// couldMissFailure is called while a handler writes its status. It reports whether gin or Echo is between the middleware
// and that handler, without an adapter in the right place. Only the call stack shows that.
func (o *handlerOutcome) couldMissFailure() bool {
	if o.ended.Load() { // a middleware further out has kept the status back, as one for compression does
		return false
	}

	var callers [64]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(2, callers[:])])

	for {
		frame, more := frames.Next()
		switch name := frame.Function; {
		case !more, name == ownPackage+".serveWith", name == ownPackage+".watchHandler":
			return false
		case frameworkCode.MatchString(name+" "+frame.File) && (!o.watched.Load() || strings.Contains(name, "Recover")):
			return true
		}
	}
}

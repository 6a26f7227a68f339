// Package concordatecho lets Echo 4 handlers take part in Concordat transactions. For Echo 5, use the module
// concordatecho5.
//
//	e.Use(echo.WrapMiddleware(service.Middleware))
//	e.Use(middleware.Recover(), middleware.CORS())
//	concordatecho.ReportErrors(e)
package concordatecho

import (
	"github.com/labstack/echo/v4"

	"github.com/concordat-tx/concordat/sdk/go/adapter"
)

// ReportErrors makes e roll back a request whose handler returns an error or panics. If a handler writes a success
// status and then fails, Echo leaves the status unchanged, so Concordat's middleware cannot detect such failures by
// itself.
//
// ReportErrors adds a middleware and wraps e.HTTPErrorHandler. Call it after you have added your own middleware and set
// e.HTTPErrorHandler.
func ReportErrors(e *echo.Echo) {
	e.Use(watch)

	// An inner recovery middleware, such as one on a route group, passes a panic to the error handler and returns nil.
	// That hides the panic from watch, so report failures from the error handler too.
	handleError := e.HTTPErrorHandler
	e.HTTPErrorHandler = func(err error, c echo.Context) {
		failed := adapter.WatchHandler(c.Request().Context(), c.Path())
		failed()
		handleError(err, c)
	}
}

// watch is the middleware that reports a handler's error or panic. WatchHandler returns the function that marks the
// request as failed.
func watch(next echo.HandlerFunc) echo.HandlerFunc {
	return func(c echo.Context) error {
		failed := adapter.WatchHandler(c.Request().Context(), c.Path())
		succeeded := false // stays false if the handler panics
		defer func() {
			if !succeeded {
				failed()
			}
		}()

		err := next(c)
		succeeded = err == nil
		return err
	}
}

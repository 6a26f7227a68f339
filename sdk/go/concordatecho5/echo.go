// Package concordatecho5 lets Echo 5 handlers take part in Concordat transactions.
//
//	e.Use(echo.WrapMiddleware(service.Middleware))
//	e.Use(middleware.Recover(), middleware.Gzip())
//	concordatecho5.ReportErrors(e)
package concordatecho5

import (
	"github.com/labstack/echo/v5"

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

	// An inner middleware, such as one on a route group, may pass an error to the error handler and return nil. That
	// hides the error from watch, so report failures from the error handler too.
	handleError := e.HTTPErrorHandler
	e.HTTPErrorHandler = func(c *echo.Context, err error) {
		failed := adapter.WatchHandler(c.Request().Context(), c.Path())
		failed()
		handleError(c, err)
	}
}

// watch is the middleware that reports a handler's error or panic. WatchHandler returns the function that marks the
// request as failed.
func watch(next echo.HandlerFunc) echo.HandlerFunc {
	return func(c *echo.Context) error {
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

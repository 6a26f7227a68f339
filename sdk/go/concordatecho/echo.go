// Package concordatecho lets the handlers of Echo 4 take part in the transactions of package concordat.
//
//	e.Use(echo.WrapMiddleware(service.Middleware))
//	e.Use(middleware.Recover(), middleware.CORS())
//	concordatecho.ReportErrors(e)
package concordatecho

import (
	"github.com/labstack/echo/v4"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// ReportErrors makes e roll a request back if its handler returns an error or panics. Echo keeps a successful status if the
// handler fails after it has written one, so the middleware of package concordat cannot see that failure by itself.
//
// It adds a middleware, and wraps e.HTTPErrorHandler. So call it after you have added your middlewares and set that handler.
func ReportErrors(e *echo.Echo) {
	e.Use(watch)

	// A recovery further in, as that of a group, passes its panic to the error handler, and returns no error.
	handleError := e.HTTPErrorHandler
	e.HTTPErrorHandler = func(err error, c echo.Context) {
		failed := concordat.WatchHandler(c.Request().Context(), c.Path())
		failed()
		handleError(err, c)
	}
}

func watch(next echo.HandlerFunc) echo.HandlerFunc {
	return func(c echo.Context) error {
		failed := concordat.WatchHandler(c.Request().Context(), c.Path())
		succeeded := false // also after a panic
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

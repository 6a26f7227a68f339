package pools

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"testing"

	"github.com/labstack/echo/v5"
	"github.com/labstack/echo/v5/middleware"

	"github.com/concordat-tx/concordat/sdk/go/concordatecho5"
	"github.com/concordat-tx/concordat/test/sdk/harness"
)

// Echo 5 gives the same results as Echo 4 does in testEcho.
func testEcho5(t *testing.T, d *harness.Database, run runner) {
	_, db := open(t, "pgx", d.DSN)
	declined := echo.NewHTTPError(http.StatusPaymentRequired, "")
	hidden := errors.New("answered with status 200")

	e := echo.New()
	e.Logger = slog.New(slog.DiscardHandler)
	e.Use(middleware.Recover(), echo.WrapMiddleware(newService(t).Middleware), middleware.CORS("*"))
	e.HTTPErrorHandler = func(c *echo.Context, err error) {
		if errors.Is(err, hidden) {
			_ = c.String(http.StatusOK, "sorry")
		}
		echo.DefaultHTTPErrorHandler(false)(c, err)
	}
	concordatecho5.ReportErrors(e)

	e.POST("/declined", func(*echo.Context) error { return declined })
	e.POST("/hidden-early", func(*echo.Context) error { return hidden })
	e.POST("/no-work", func(*echo.Context) error { return nil })
	for name, end := range map[string]echo.HandlerFunc{
		"created":    func(c *echo.Context) error { return c.NoContent(http.StatusCreated) },
		"silent":     func(*echo.Context) error { return nil },
		"half":       func(*echo.Context) error { return declined },
		"hidden":     func(*echo.Context) error { return hidden },
		"panic":      func(*echo.Context) error { panic("on purpose") },
		"late-error": func(c *echo.Context) error { _ = c.NoContent(http.StatusOK); return declined },
		"late-panic": func(c *echo.Context) error { _ = c.NoContent(http.StatusOK); panic("on purpose") },
	} {
		e.POST("/"+name, func(c *echo.Context) error {
			if _, err := db.ExecContext(c.Request().Context(), insertItem, name); err != nil {
				return err
			}
			return end(c)
		})
	}
	checkEchoCalls(t, d, run, serve(t, e))

	// Gzip writes the status of an empty response only after the handler has returned.
	compressing := echo.New()
	compressing.Use(echo.WrapMiddleware(newService(t).Middleware), middleware.Recover(), middleware.Gzip())
	concordatecho5.ReportErrors(compressing)
	compressing.POST("/", func(c *echo.Context) error {
		_, err := db.ExecContext(c.Request().Context(), insertItem, "compressed")
		return errors.Join(err, c.NoContent(http.StatusCreated))
	})
	must(t, run(t, func(ctx context.Context) { post(ctx, serve(t, compressing)) }))
	same(t, "behind Gzip", names(t, d), "compressed")

	// A middleware further in that handles the error hides it from every other one.
	handling := func(next echo.HandlerFunc) echo.HandlerFunc {
		return func(c *echo.Context) error {
			c.Echo().HTTPErrorHandler(c, next(c))
			return nil
		}
	}
	recovering := echo.New()
	recovering.Use(echo.WrapMiddleware(newService(t).Middleware))
	concordatecho5.ReportErrors(recovering)
	recovering.POST("/", func(c *echo.Context) error {
		_, err := db.ExecContext(c.Request().Context(), insertItem, "recovered")
		panic(errors.Join(err, c.NoContent(http.StatusOK), errors.New("on purpose")))
	}, handling, middleware.Recover())
	mentions(t, run(t, func(ctx context.Context) { post(ctx, serve(t, recovering)) }), "the handler failed")
	same(t, "after an inner recovery", names(t, d), "")

	bare := echo.New()
	bare.Use(echo.WrapMiddleware(newService(t).Middleware))
	bare.POST("/", func(c *echo.Context) error { return c.NoContent(http.StatusOK) })
	mentions(t, run(t, func(ctx context.Context) { post(ctx, serve(t, bare)) }), "concordatecho5.ReportErrors(e) with Echo 5")
}

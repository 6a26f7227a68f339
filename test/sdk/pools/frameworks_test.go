package pools

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"connectrpc.com/connect"
	"github.com/gin-gonic/gin"
	"github.com/labstack/echo/v4"
	"github.com/labstack/echo/v4/middleware"
	"google.golang.org/protobuf/types/known/wrapperspb"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatecho"
	"github.com/concordat-tx/concordat/sdk/go/concordatgin"
	"github.com/concordat-tx/concordat/test/sdk/harness"
)

var services = &http.Client{Transport: concordat.Transport(nil)}

func serve(t *testing.T, handler http.Handler) string {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return server.URL
}

// newService returns a service that may hold the only connection of a pool, and whose callers may commit after a 4xx status.
func newService(t *testing.T) *concordat.Service {
	route := concordat.Route{Incoming: concordat.Accept, DiscardDeclinedWrites: true}
	service, err := concordat.NewService(concordat.ServiceConfig{Name: "items", Default: route, MaxHolds: new(1)})
	must(t, err)
	return service
}

// post returns the status, or 0 after an error.
func post(ctx context.Context, url string) int {
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, nil)
	resp, err := services.Do(req)
	if err != nil {
		return 0
	}
	resp.Body.Close()
	return resp.StatusCode
}

const insertItem = "INSERT INTO item (name) VALUES ($1)"

// names returns the committed items, and deletes them.
func names(t *testing.T, d *harness.Database) string {
	defer empty(t, d)
	return strings.Join(d.Column(t, "SELECT name FROM item ORDER BY id"), " ")
}

// Echo renders a handler's error after the middlewares have returned.
func testEcho(t *testing.T, d *harness.Database, run runner) {
	_, db := open(t, "pgx", d.DSN)
	declined := echo.NewHTTPError(http.StatusPaymentRequired)
	hidden := errors.New("answered with status 200")

	e := echo.New()
	e.Logger.SetOutput(io.Discard)
	e.Use(middleware.Recover(), echo.WrapMiddleware(newService(t).Middleware), middleware.CORS())
	e.HTTPErrorHandler = func(err error, c echo.Context) {
		if errors.Is(err, hidden) {
			_ = c.String(http.StatusOK, "sorry")
		}
		e.DefaultHTTPErrorHandler(err, c)
	}
	concordatecho.ReportErrors(e)

	e.POST("/declined", func(echo.Context) error { return declined })
	e.POST("/hidden-early", func(echo.Context) error { return hidden })
	e.POST("/no-work", func(echo.Context) error { return nil })
	for name, end := range map[string]echo.HandlerFunc{
		"created":    func(c echo.Context) error { return c.NoContent(http.StatusCreated) },
		"silent":     func(echo.Context) error { return nil },
		"half":       func(echo.Context) error { return declined },
		"hidden":     func(echo.Context) error { return hidden },
		"panic":      func(echo.Context) error { panic("on purpose") },
		"late-error": func(c echo.Context) error { _ = c.NoContent(http.StatusOK); return declined },
		"late-panic": func(c echo.Context) error { _ = c.NoContent(http.StatusOK); panic("on purpose") },
	} {
		e.POST("/"+name, func(c echo.Context) error {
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
	concordatecho.ReportErrors(compressing)
	compressing.POST("/", func(c echo.Context) error {
		_, err := db.ExecContext(c.Request().Context(), insertItem, "compressed")
		return errors.Join(err, c.NoContent(http.StatusCreated))
	})
	must(t, run(t, func(ctx context.Context) { post(ctx, serve(t, compressing)) }))
	same(t, "behind Gzip", names(t, d), "compressed")

	// A recovery further in hides the panic from every middleware.
	recovering := echo.New()
	recovering.Logger.SetOutput(io.Discard)
	recovering.Use(echo.WrapMiddleware(newService(t).Middleware))
	concordatecho.ReportErrors(recovering)
	recovering.POST("/", func(c echo.Context) error {
		_, err := db.ExecContext(c.Request().Context(), insertItem, "recovered")
		panic(errors.Join(err, c.NoContent(http.StatusOK), errors.New("on purpose")))
	}, middleware.Recover())
	mentions(t, run(t, func(ctx context.Context) { post(ctx, serve(t, recovering)) }), "the handler failed")
	same(t, "after an inner recovery", names(t, d), "")

	bare := echo.New()
	bare.Use(echo.WrapMiddleware(newService(t).Middleware))
	bare.POST("/", func(c echo.Context) error { return c.NoContent(http.StatusOK) })
	mentions(t, run(t, func(ctx context.Context) { post(ctx, serve(t, bare)) }), "concordatecho.ReportErrors(e) with Echo 4")
}

// checkEchoCalls calls the routes that the tests of both versions of Echo serve.
func checkEchoCalls(t *testing.T, d *harness.Database, run runner, url string) {
	for _, c := range []struct {
		calls, statuses, stored string
		err                     error
	}{
		{"created", "[201]", "created", nil},
		{"silent", "[200]", "silent", nil},
		{"declined half panic created", "[402 402 500 201]", "created", nil},
		{"hidden-early created", "[200 201]", "created", nil},
		{"hidden", "[0]", "", concordat.ErrRollbackOnly},
		{"no-work", "[200]", "", nil},
		{"late-error", "[0]", "", concordat.ErrRollbackOnly},
		{"late-panic", "[0]", "", concordat.ErrMissingReceipt},
	} {
		var statuses []int
		err := run(t, func(ctx context.Context) {
			for name := range strings.FieldsSeq(c.calls) {
				statuses = append(statuses, post(ctx, url+"/"+name))
			}
		})
		is(t, c.calls, err, c.err)
		same(t, c.calls, fmt.Sprint(statuses, names(t, d)), c.statuses+c.stored)
	}

	must(t, run(t, func(ctx context.Context) {
		for name := range strings.FieldsSeq("half created declined half panic silent half") {
			post(ctx, url+"/"+name)
		}
	}, concordat.WithHold()))
	same(t, "held", names(t, d), "created silent")
}

func mentions(t *testing.T, err error, want string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("got the error %v, want one with %q", err, want)
	}
}

// gin keeps a status that the handler has written before it fails.
func testGin(t *testing.T, d *harness.Database, run runner) {
	_, db := open(t, "pgx", d.DSN)
	gin.SetMode(gin.ReleaseMode)
	recovery := gin.RecoveryWithWriter(nil)

	call := func(path string, middlewares ...gin.HandlerFunc) error {
		router := gin.New()
		router.Use(middlewares...)
		router.POST("/:end", func(c *gin.Context) {
			_, err := db.ExecContext(c.Request.Context(), insertItem, c.Param("end"))
			is(t, "insert", err, nil)
			c.String(http.StatusOK, "done")

			switch c.Param("end") {
			case "panic":
				panic("on purpose")
			case "error":
				_ = c.Error(errors.New("on purpose"))
			}
		})
		return run(t, func(ctx context.Context) { post(ctx, serve(t, newService(t).Middleware(router))+path) })
	}

	must(t, call("/redirected/", recovery, concordatgin.ReportErrors))
	mentions(t, call("/panic", recovery, concordatgin.ReportErrors), "the handler failed")
	mentions(t, call("/error", recovery, concordatgin.ReportErrors), "the handler failed")
	mentions(t, call("/panic", recovery), "concordatgin")

	// This recovery would turn the panic into a success.
	apologizing := gin.CustomRecoveryWithWriter(nil, func(c *gin.Context, _ any) { c.String(http.StatusOK, "sorry") })
	mentions(t, call("/panic", concordatgin.ReportErrors, apologizing), "after the recovery")
	same(t, "items", names(t, d), "redirected")
}

// This is also the example for connect-go, which needs only the middleware and the transport.
// In two of its protocols, a failed call has status 200.
func testConnect(t *testing.T, d *harness.Database, run runner) {
	type message = wrapperspb.StringValue
	const procedure = "/shop.Items/Add"

	_, db := open(t, "pgx", d.DSN)
	add := func(ctx context.Context, req *connect.Request[message]) (*connect.Response[message], error) {
		if _, err := db.ExecContext(ctx, insertItem, req.Msg.Value); err != nil {
			return nil, err
		}
		if req.Msg.Value == "bad" {
			return nil, connect.NewError(connect.CodeFailedPrecondition, errors.New("declined"))
		}
		return connect.NewResponse(req.Msg), nil
	}
	url := serve(t, newService(t).Middleware(connect.NewUnaryHandler(procedure, add)))

	for protocol, option := range map[string]connect.ClientOption{"Connect": connect.WithProtoJSON(), "gRPC": connect.WithGRPC(), "gRPC-Web": connect.WithGRPCWeb()} {
		client := connect.NewClient[message, message](services, url+procedure, option)
		calls := func(ctx context.Context) {
			_, err := client.CallUnary(ctx, connect.NewRequest(wrapperspb.String("bad")))
			same(t, protocol, fmt.Sprint(err), "failed_precondition: declined")

			_, err = client.CallUnary(ctx, connect.NewRequest(wrapperspb.String("good")))
			must(t, err)
		}

		must(t, run(t, calls))
		same(t, protocol, names(t, d), "good")
		must(t, run(t, func(ctx context.Context) { calls(ctx); calls(ctx) }, concordat.WithHold()))
		same(t, protocol+", held", names(t, d), "good good")
	}
}

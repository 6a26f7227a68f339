package concordat

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
)

// spanKey stands for what instrumentation keeps in a context.
type spanKey struct{}

type roundTripFunc func(*http.Request) (*http.Response, error)

func (f roundTripFunc) RoundTrip(req *http.Request) (*http.Response, error) { return f(req) }

// insideAndOutside calls f outside a run and inside one, with a context whose span is "outside" or "inside".
func insideAndOutside(t *testing.T, w *world, f func(ctx context.Context) error) {
	must(t, f(context.WithValue(Outside(background), spanKey{}, "outside")))
	_, err := w.Transaction(background, func(ctx context.Context) error { return f(context.WithValue(ctx, spanKey{}, "inside")) })
	must(t, err)
}

func TestTransportUsesInstrumentationThatIsInstalledLater(t *testing.T) {
	w := newWorld(t)
	client := &http.Client{Transport: Transport(nil)}

	original := http.DefaultTransport
	defer func() { http.DefaultTransport = original }()
	http.DefaultTransport = roundTripFunc(func(req *http.Request) (*http.Response, error) {
		w.add(fmt.Sprint("traced ", req.Context().Value(spanKey{}), " ", req.Host, " ", req.Header.Get("Tenant")))
		return &http.Response{StatusCode: http.StatusNotFound, Body: http.NoBody}, nil
	})

	insideAndOutside(t, w, func(ctx context.Context) error {
		req, _ := http.NewRequestWithContext(ctx, http.MethodGet, "http://service/", nil)
		req.Host = "virtual"
		req.Header.Set("Tenant", "ann")
		_, err := client.Do(req)
		return err
	})
	equal(t, "calls", w.matching("traced .*"), "traced outside virtual ann | traced inside virtual ann")
}

// tracedDatabase is a driver that records the span of each UPDATE.
type tracedDatabase struct{ *database }

type tracedConn struct{ *fakeConn }

func (d tracedDatabase) Connect(context.Context) (driver.Conn, error) {
	return tracedConn{&fakeConn{database: d.database}}, nil
}

func (c tracedConn) ExecContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Result, error) {
	if text == "UPDATE a" {
		c.add(fmt.Sprint("traced ", ctx.Value(spanKey{})))
	}
	return c.fakeConn.ExecContext(ctx, text, args)
}

func TestInstrumentedDriverGetsTheContextOfEachStatement(t *testing.T) {
	w := newWorld(t)
	w.db = WrapDB(sql.OpenDB(tracedDatabase{w.database}))
	defer w.db.Close()

	insideAndOutside(t, w, w.write)
	equal(t, "statements", w.matching("traced .*"), "traced outside | traced inside")
}

// A wrapper would hide the writer's optional interfaces, such as http.Hijacker and io.ReaderFrom.
func TestHandlerGetsTheServersWriterOutsideATransaction(t *testing.T) {
	service, err := NewService(ServiceConfig{Name: "shop", Routes: map[string]Route{"/": {Incoming: Accept}}})
	must(t, err)

	var got http.ResponseWriter
	server := httptest.NewRecorder()
	service.Middleware(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { got = w })).
		ServeHTTP(server, httptest.NewRequest(http.MethodGet, "/", nil))
	equal(t, "writer", got, http.ResponseWriter(server))
}

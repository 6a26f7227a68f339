package concordat

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"net/textproto"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

const receipt = "1 bank=a:12345678:owner:1:0123456789ab"

var keys = wire.Keys{wire.NewSecret(strings.Repeat("k", 32))}

func newHeader() string { return newHeaderFor(http.MethodGet) }

func newHeaderFor(method string) string {
	return keys.Sign(method, wire.Run{ID: "a", Run: "12345678", Timeout: time.Minute, LockWait: time.Second, Expires: time.Now().Add(time.Minute)}).Value
}

// headerOf returns the header of a GET in a run with these options.
func headerOf(options wire.Run) string {
	run := options
	run.ID, run.Run = "a", "12345678"
	run.Timeout, run.LockWait, run.Expires = time.Minute, time.Second, time.Now().Add(time.Minute)
	return keys.Sign(http.MethodGet, run).Value
}

// When a parallel test closes an httptest.Server, that can break a call on http.DefaultTransport.
var services = &http.Client{Transport: Transport(&http.Transport{})}

func serve(t testing.TB, handler http.Handler) string {
	server := httptest.NewUnstartedServer(handler)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.Start()
	t.Cleanup(server.Close)
	return server.URL
}

// fetch sends a GET request, and returns the response and its body.
func fetch(ctx context.Context, url string, headers ...string) (*http.Response, string, error) {
	req, _ := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	req.Header["Concordat-Transaction"] = headers
	resp, err := services.Do(req)
	if err != nil {
		return nil, "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return resp, string(body), err
}

func TestMiddleware(t *testing.T) {
	type env struct {
		http.ResponseWriter
		*testing.T
		*world
		ctx context.Context
	}
	routes := map[string]Route{"timeout": {Incoming: Accept, MaxTimeout: 50 * time.Millisecond}, "inner route refuses": {}}
	for name, c := range map[string]struct {
		handler        func(e env)
		status         int
		receipts, body string
	}{
		"nothing":         {func(env) {}, 200, "none", ""},
		"held":            {func(e env) { fmt.Fprint(e, "ok"); _ = e.write(e.ctx) }, 200, receipt, "ok"},
		"error status":    {func(e env) { _ = e.write(e.ctx); http.Error(e, "no", 404) }, 404, "none", "no"},
		"panic":           {func(e env) { _ = e.write(e.ctx); fmt.Fprint(e, "ok"); panic("boom") }, 500, "", "boom"},
		"copied receipts": {func(e env) { e.Header().Set("Concordat-Receipts", "failed conflict") }, 200, "none", ""},
		"flush": {func(e env) {
			_ = e.write(e.ctx)
			is(e, http.NewResponseController(e.ResponseWriter).SetWriteDeadline(time.Time{}), nil)
			e.ResponseWriter.(http.Flusher).Flush()
			is(e, e.write(e.ctx), ErrNoTransaction)
		}, 200, receipt, ""},
		"large": {func(e env) {
			_, _ = e.Write(bytes.Repeat([]byte("x"), 1<<20))
			is(e, e.write(e.ctx), nil)
			fmt.Fprint(e, "y")
			is(e, e.write(e.ctx), ErrNoTransaction)
		}, 200, receipt, "xy"},
		"inner route refuses": {func(e env) { e.Error("called") }, 403, "failed rollback-only", "ServiceConfig.Routes"},
		"gRPC status after a flush": {func(e env) {
			_ = e.write(e.ctx)
			e.Header().Set("Content-Type", "application/grpc")
			e.ResponseWriter.(http.Flusher).Flush()
			e.Header().Set("Grpc-Status", "9")
		}, 200, "none", ""},
		"panic after SetRollbackOnly": {func(e env) { _ = SetRollbackOnly(e.ctx); panic("boom") }, 500, "failed rollback-only", "boom"},
		"gRPC success":                {func(e env) { _ = e.write(e.ctx); e.Header().Set("Grpc-Status", "0") }, 200, receipt, ""},
		"gRPC trailer":                {func(e env) { _ = e.write(e.ctx); e.Header().Set(http.TrailerPrefix+"Grpc-Status", "9") }, 200, "none", ""},
		"SetRollbackOnly after a conflict": {func(e env) {
			e.database.fail("UPDATE", postgresError("40P01"))
			_ = e.write(e.ctx)
			is(e, SetRollbackOnly(e.ctx), nil)
		}, 409, "failed conflict deadlock;participant=bank", "40P01"},
		"hijack": {func(e env) {
			_, _, err := http.NewResponseController(e.ResponseWriter).Hijack()
			is(e, err, http.ErrNotSupported)
		}, 200, "none", ""},
		"hidden conflict": {func(e env) { e.database.fail("UPDATE", postgresError("40P01")); _ = e.write(e.ctx) }, 409, "failed conflict deadlock;participant=bank", "40P01"},
		"conflict with an error status": {func(e env) {
			e.database.fail("UPDATE", postgresError("40P01"))
			http.Error(e, fmt.Sprint("own ", e.write(e.ctx)), http.StatusServiceUnavailable)
		}, 503, "failed conflict deadlock;participant=bank", "own"},
		"second call": {func(e env) {
			e.database.fail("BEGIN", postgresError("YC001 concordat: second call to participant bank: merge"))
			is(e, e.write(e.ctx), ErrSecondCall)
		}, 409, "failed second-call bank", "Independent"},
		"failed prepare": {func(e env) {
			e.database.fail(markStatement, postgresError("23505"))
			e.Header().Set("Content-Length", "2")
			_ = e.write(e.ctx)
		}, 500, "none;discarded", "23505"},
		"no agent": {func(e env) {
			e.database.fail("BEGIN", postgresError("3F000"))
			http.Error(e, fmt.Sprint(e.write(e.ctx)), 500)
		}, 500, "none;unavailable", "concordat database setup"},
		"callback without a database": {func(e env) { _ = AfterCommit(e.ctx, func(context.Context) { e.Error("called") }) }, 500, "failed rollback-only", "AfterCommit"},
		"late Independent":            {func(e env) { _ = e.write(e.ctx); fmt.Fprint(e, Independent(e.ctx)) }, 200, receipt, "before the first statement"},
		"timeout": {func(e env) {
			_ = e.write(e.ctx)
			<-e.ctx.Done()
			eventually(e, "the branch is rolled back while the handler runs", func() bool { return e.database.pool.Stats().InUse == 0 })
		}, 500, "none", "deadline"},
		"statement of a goroutine": {func(e env) {
			go e.db.ExecContext(context.WithoutCancel(e.ctx), "SLEEP")
			eventually(e, "it runs", func() bool { return e.matching("SLEEP") != "" })
			e.WriteHeader(500)
		}, 500, "none", ""},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			route, ok := routes[name]
			if !ok {
				route.Incoming = Accept
			}
			inner, err := NewService(ServiceConfig{Default: route})
			must(t, err)
			handler := onAllRoutes(t, inner.Middleware(http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) { c.handler(env{rw, t, w, req.Context()}) })))
			resp, body, err := fetch(background, serve(t, http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) {
				defer func() {
					if p := recover(); p != nil {
						http.Error(rw, fmt.Sprint(p), 500)
					}
				}()
				handler.ServeHTTP(rw, req)
			})), newHeader())
			must(t, err)
			equal(t, "status", resp.StatusCode, c.status)
			receipts, _, _ := strings.Cut(strings.Join(resp.Header["Concordat-Receipts"], ","), ";sig=")
			receipts, _, _ = strings.Cut(receipts, ";reason=")
			receipts, errorName, _ := strings.Cut(receipts, ";error=")
			equal(t, "receipts", receipts, c.receipts)
			equal(t, "a failure has a name", errorName != "", strings.HasPrefix(receipts, "failed"))
			equal(t, "Cache-Control", resp.Header.Get("Cache-Control"), "no-store")
			if !strings.Contains(body, c.body) {
				t.Errorf("the body %.200q lacks %q", body, c.body)
			}
			equal(t, "prepared", w.matching("PREPARE") != "", c.receipts == receipt || name == "failed prepare")
		})
	}
}

func TestResponseIsAsWithoutATransaction(t *testing.T) {
	url := serve(t, onAllRoutes(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Link", "</a>")
		w.WriteHeader(http.StatusEarlyHints)
		w.Header().Set("Trailer", "Sum")
		w.WriteHeader(http.StatusCreated)
		w.Header().Set("Late", "ignored")
		fmt.Fprint(w, "<html>")
		w.Header().Set("Sum", "1")
		w.Header().Set(http.TrailerPrefix+"Other", "2")
	})))
	describe := func(headers ...string) (text string) {
		ctx := httptrace.WithClientTrace(background, &httptrace.ClientTrace{Got1xxResponse: func(status int, h textproto.MIMEHeader) error {
			text += fmt.Sprint(status, h)
			return nil
		}})
		resp, body, err := fetch(ctx, url, headers...)
		must(t, err)
		resp.Header.Del("Date")
		resp.Header.Del("Cache-Control")
		resp.Header.Del("Concordat-Receipts")
		return text + fmt.Sprint(resp.Status, resp.Header, body, resp.Trailer)
	}
	equal(t, "response", describe(newHeader()), describe())
}

type gzipWriter struct {
	http.ResponseWriter
	to io.Writer
}

func (w gzipWriter) Write(p []byte) (int, error) { return w.to.Write(p) }

func TestCompressionInEitherOrder(t *testing.T) {
	compress := func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
			w.Header().Set("Content-Encoding", "gzip")
			to := gzip.NewWriter(w)
			defer to.Close()
			next.ServeHTTP(gzipWriter{w, to}, req)
		})
	}
	w := newWorld(t)
	handler := http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) { _ = w.write(req.Context()); fmt.Fprint(rw, "ok") })
	for _, chain := range []http.Handler{compress(onAllRoutes(t, handler)), onAllRoutes(t, compress(handler))} {
		for _, want := range []string{"ok", "concordat: cannot prepare the branch: ERROR: 23505 [cannot-prepare]\n"} {
			if want != "ok" {
				w.database.fail(markStatement, postgresError("23505"))
			}
			_, body, err := fetch(background, serve(t, chain), newHeader())
			must(t, err)
			equal(t, "body", body, want)
		}
	}
}

func TestReceiptsHeader(t *testing.T) {
	for _, c := range []struct {
		status          int
		values          string // separated by "|"; RUN stands for ID:RUN
		call, run, sent string // the expected call error, transaction error and cluster requests
	}{
		{200, "none", "<nil>", "<nil>", "release"},
		{200, "2 a=RUN:q b=RUN:q:1", "<nil>", "<nil>", "submit"},
		{200, "2 a=RUN:q a=RUN:q", "<nil>", "<nil>", "submit"},
		{500, "1 a=RUN:q", "<nil>", "<nil>", "release"},
		{404, "", "<nil>", "<nil>", "release"},
		{307, "", "<nil>", "<nil>", "release"},
		{200, "", "missing receipt", "missing receipt", "release"},
		{304, "", "missing receipt", "missing receipt", "release"},
		{200, "none|none", "missing receipt", "missing receipt", "release"},
		{200, "0", "missing receipt", "missing receipt", "release"},
		{200, "2 a=RUN:q", "missing receipt", "missing receipt", "release"},
		{200, "1 a=RUNx:q", "missing receipt", "missing receipt", "release"},
		{200, "1 A=RUN:q", "missing receipt", "missing receipt", "release"},
		{200, "1 a=RUN:q'", "missing receipt", "missing receipt", "release"},
		{409, "failed conflict", "<nil>", "<nil>", "release"},
		{200, "failed conflict", "<nil>", "<nil>", "release"},
		{409, "failed second-call a", "second call", "second call", "release release release release"},
		{500, "failed missing-receipt", "missing receipt", "missing receipt", "release"},
		{200, "failed for a new reason", "rollback-only", "rollback-only", "release"},
	} {
		t.Run(fmt.Sprint(c.status, " ", c.values), func(t *testing.T) {
			t.Parallel()
			w := newWorld(t)
			url := serve(t, http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) {
				run, signed, err := keys.Verify(req.Method, req.Header[TransactionHeader], time.Now())
				is(t, err, nil)
				for _, value := range strings.FieldsFunc(c.values, func(c rune) bool { return c == '|' }) {
					rw.Header().Add(ReceiptsHeader, signed.SignResponse(strings.ReplaceAll(value, "RUN", run.ID+":"+run.Run)))
				}
				rw.WriteHeader(c.status)
			}))
			runs := 0
			_, err := w.Transaction(background, func(ctx context.Context) error {
				if runs++; runs == 1 || c.values != "failed conflict" {
					_, _, err := fetch(ctx, url)
					if text := fmt.Sprint(err); !strings.Contains(text, c.call) || err != nil && !strings.Contains(text, fmt.Sprint(url, ": ", c.status)) {
						t.Errorf("the call returned %v, want %s with URL and status", err, c.call)
					}
				}
				return nil
			}, withRetries)
			equal(t, "error", kind(err), c.run)
			equal(t, "calls", short(w.matching(steps)), c.sent)
			equal(t, "repeated", runs > 1, c.values == "failed conflict" || c.run == "second call")
			equal(t, "repeated receipts", strings.Count(w.matching(`"receipts.*`), `"a=`) > 1, false)
		})
	}
}

func TestCallInProgressForbidsTheCommit(t *testing.T) {
	w := newWorld(t)
	headers := make(chan string)
	url := serve(t, http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		headers <- req.Header.Get("Concordat-Transaction")
		<-req.Context().Done()
	}))
	_, err := w.Transaction(background, func(ctx context.Context) error {
		go fetch(ctx, url)
		<-headers
		return nil
	})
	is(t, err, ErrRollbackOnly)
}

func TestOutsideCallHasNoHeader(t *testing.T) {
	w := newWorld(t)
	url := serve(t, http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) { fmt.Fprint(rw, req.Header["Concordat-Transaction"]) }))
	_, err := w.Transaction(background, func(ctx context.Context) error {
		_, body, err := fetch(Outside(ctx), url, newHeader())
		equal(t, "header", body, "[]")
		return err
	})
	must(t, err)
}

func TestCallbacksOfAService(t *testing.T) {
	w := newWorld(t)
	called := make(chan int, 2)
	url := serve(t, onAllRoutes(t, http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		ctx := req.Context()
		is(t, errors.Join(AfterCommit(ctx, func(context.Context) { called <- 1 }), w.write(ctx), AfterCommit(ctx, func(context.Context) { called <- 2 })), nil)
	})))
	_, _, err := fetch(background, url, newHeader())
	must(t, err)
	eventually(t, "the service asks twice", func() bool { return strings.Count(w.matching("branch_outcome"), "branch") >= 2 })
	equal(t, "callbacks before the commit", len(called), 0)
	equal(t, "the marker is watched", w.matching(`, \d{13}\); PREPARE`) != "", true)
	ended, cancel := context.WithCancel(background)
	cancel()
	is(t, WaitForCallbacks(ended), context.Canceled)

	w.database.decide("committed")
	must(t, WaitForCallbacks(background))
	equal(t, "callbacks after the wait", len(called), 2)
	equal(t, "order", <-called*10+<-called, 12)
}

func TestRedirectAfterAWrite(t *testing.T) {
	w := newWorld(t)
	mux := http.NewServeMux()
	mux.HandleFunc("/ok", func(_ http.ResponseWriter, req *http.Request) { w.add("host " + req.Host) })
	mux.HandleFunc("/write", func(rw http.ResponseWriter, req *http.Request) {
		is(t, w.write(req.Context()), nil)
		http.Redirect(rw, req, req.FormValue("then"), http.StatusSeeOther)
	})
	url := serve(t, newService(t, ServiceConfig{}).Middleware(mux))

	_, err := w.Transaction(background, fetchAll(url+"/write?then=/missing"))
	mentions(t, err, "404 after a redirect")
	_, err = w.Transaction(background, fetchAll(url+"/write?then=/missing"), WithHold())
	mentions(t, err, "failed after a redirect")
	_, err = w.Transaction(background, fetchAll(url+"/write?then="+strings.Replace(url, "127.0.0.1", "localhost", 1)+"/ok"))
	mentions(t, err, "another origin")

	// A service that forwards the failure must not return that write's ticket as read-only.
	gateway, err := NewService(ServiceConfig{Name: "gateway", Default: Route{Incoming: Accept, DiscardDeclinedWrites: true}})
	must(t, err)
	_, err = w.Transaction(background, fetchAll(serve(t, gateway.Middleware(http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) {
		_, _, _ = fetch(req.Context(), url+"/write?then=/missing")
		http.NotFound(rw, req)
	})))), WithHold())
	mentions(t, err, "404 after a redirect")
	equal(t, "after the failed calls", w.matching("^submit|^host"), "")

	_, err = w.Transaction(background, fetchAll(url+"/write?then=/ok"))
	must(t, err)
	equal(t, "after the successful call", w.matching("^submit|^host"), "host | submit")
}

// inProcess is a transport that calls a handler, and does not set Response.Request.
type inProcess struct{ http.Handler }

func (t inProcess) RoundTrip(req *http.Request) (*http.Response, error) {
	recorder := httptest.NewRecorder()
	t.ServeHTTP(recorder, req)
	return recorder.Result(), nil
}

func TestSignedHeaderStaysInItsOrigin(t *testing.T) {
	w := newWorld(t)
	otherPort := serve(t, http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("another port got the header") }))
	_, err := w.Transaction(background, fetchAll(serve(t, http.RedirectHandler(otherPort, http.StatusTemporaryRedirect))))
	mentions(t, err, "another origin")

	for target, want := range map[string]error{
		"https://SHOP:443/next":   nil,
		"https://files.shop/next": ErrRollbackOnly,
		"http://shop/next":        ErrRollbackOnly,
		"https://other/next":      ErrRollbackOnly,
	} {
		mux := http.NewServeMux()
		mux.Handle("/first", http.RedirectHandler(target, http.StatusTemporaryRedirect))
		client := &http.Client{Transport: Transport(inProcess{mux})}

		_, err := w.Transaction(background, func(ctx context.Context) error {
			req, _ := http.NewRequestWithContext(ctx, http.MethodGet, "https://shop/first", nil)
			_, err := client.Do(req)
			return err
		})
		is(t, err, want)
	}
}

func TestSignedHeaderGoesOnlyToDestinations(t *testing.T) {
	w := newWorld(t)
	var signed []bool
	server := inProcess{http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) {
		signed = append(signed, req.Header.Get(TransactionHeader) != "")
		http.NotFound(rw, req)
	})}
	get := func(ctx context.Context, destinations ...string) error {
		req, _ := http.NewRequestWithContext(ctx, http.MethodGet, "https://ann:secret@api.example.com/?secret", nil)
		_, err := Transport(server, destinations...).RoundTrip(req)
		return err
	}

	_, err := w.Transaction(background, func(ctx context.Context) error {
		is(t, get(ctx, "other.example.com"), ErrRollbackOnly)
		return nil
	})
	mentions(t, err, `concordat.Transport(base, "api.example.com")`)
	equal(t, "the error has a secret", strings.Contains(err.Error(), "secret"), false)

	must(t, get(background))
	_, err = w.Transaction(background, func(ctx context.Context) error {
		must(t, get(Outside(ctx)))
		return get(ctx, "api.example.com")
	})
	must(t, err)
	equal(t, "signed requests", fmt.Sprint(signed), "[false false true]")

	defer func() { mentions(t, recover().(error), "correct entry 1") }()
	Transport(nil, "*")
}

func TestNotFoundWhoseIsolationLevelIsUnknown(t *testing.T) {
	w := newWorld(t)
	w.database.fail("SELECT concordat.protected_reads", postgresError("57014"))

	_, err := w.Transaction(background, fetchAll(serve(t, onAllRoutes(t, http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) {
		_, err := w.db.ExecContext(req.Context(), "SELECT 1")
		is(t, err, nil)
		http.NotFound(rw, req)
	})))))
	is(t, err, ErrRollbackOnly)
}

func TestResetOfAnOutsideConnectionIsNoLostContext(t *testing.T) {
	w := newWorld(t)
	_, err := w.Transaction(background, func(ctx context.Context) error {
		conn, err := w.db.Conn(Outside(ctx))
		must(t, err)
		_, err = conn.ExecContext(Outside(ctx), "SET app.tenant = 1")
		must(t, err)
		_, err = conn.ExecContext(background, "RESET app.tenant")
		must(t, errors.Join(err, conn.Close()))

		is(t, w.write(background), ErrNoTransaction) // the connection's next user is checked again
		return nil
	})
	must(t, err)
}

func TestLostContextOnTheGoroutineOfARun(t *testing.T) {
	w := newWorld(t)
	url := serve(t, onAllRoutes(t, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		w.add("called")
		is(t, w.write(background), ErrNoTransaction)
	})))

	_, err := w.Transaction(background, func(ctx context.Context) error {
		_, err := w.Transaction(Outside(ctx), fetchAll(url))
		must(t, err)

		is(t, w.write(background), ErrNoTransaction)
		_, _, err = fetch(background, url)
		is(t, err, ErrNoTransaction)
		return AfterCommit(ctx, func(context.Context) { must(t, w.write(background)) })
	})
	must(t, err)
	equal(t, "work", w.matching("called|UPDATE"), "called | UPDATE")
}

func TestCallbackWatchesABranchThatHasWritten(t *testing.T) {
	w := newWorld(t)
	replica, replicaDB := openDatabase(t, &journal{}, "replica")
	replica.decide("absent")
	w.database.decide("committed")

	_, _, err := fetch(background, serve(t, onAllRoutes(t, http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		ctx := req.Context()
		_, err := replicaDB.ExecContext(ctx, "SELECT 1")
		is(t, errors.Join(err, w.write(ctx), AfterCommit(ctx, func(context.Context) { w.add("called") })), nil)
	}))), newHeader())
	must(t, errors.Join(err, WaitForCallbacks(background)))

	equal(t, "the replica's branch", replica.matching(`name_branch\(.*?\)`), "name_branch(false, false)")
	equal(t, "callback", w.matching("called"), "called")
}

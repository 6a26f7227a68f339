package interactive

import (
	"io"
	"net/http"
)

// Middleware puts the transaction of a request into its context, and adds the receipts to the response. The handler
// must finish its work before it writes the response. A status of 400 or more means that the call failed. Requests
// without a transaction pass unchanged, and those with invalid headers get the status 400.
func Middleware(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s, err := readHeaders(r.Header.Values)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		if s == nil {
			next.ServeHTTP(w, r)
			return
		}
		// A handler that copied these headers to its own requests would open branches and drop their receipts.
		r = r.Clone(NewContext(r.Context(), s))
		for _, name := range requestHeaders {
			r.Header.Del(name)
		}
		rw := &responseWriter{ResponseWriter: w, scope: s}
		defer rw.setReceipts(false) // for an outer handler that recovers from a panic
		next.ServeHTTP(rw, r)
		rw.setReceipts(true)
	})
}

// responseWriter sets the ReceiptHeader just before the headers are sent.
type responseWriter struct {
	http.ResponseWriter
	scope *Scope
	set   bool
}

func (w *responseWriter) setReceipts(succeeded bool) {
	if !w.set {
		w.set = true
		w.Header().Set(ReceiptHeader, w.scope.respond(succeeded))
		w.Header().Set("Cache-Control", "no-store") // the response may show uncommitted data
	}
}

func (w *responseWriter) WriteHeader(status int) {
	if status >= http.StatusOK {
		w.setReceipts(status < http.StatusBadRequest)
	}
	w.ResponseWriter.WriteHeader(status)
}

func (w *responseWriter) Write(p []byte) (int, error) {
	w.setReceipts(true)
	return w.ResponseWriter.Write(p)
}

func (w *responseWriter) Flush() {
	w.setReceipts(true)
	_ = http.NewResponseController(w.ResponseWriter).Flush() // http.Flusher cannot report an error
}

// Unwrap is for http.ResponseController.
func (w *responseWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// Transport is an http.RoundTripper that sends the transaction of a request's context and collects the receipts of
// the response. If a response with a status below 400 has no receipt, it returns ErrMissingReceipt.
type Transport struct {
	Base http.RoundTripper // if nil, http.DefaultTransport
}

// RoundTrip implements http.RoundTripper.
func (t Transport) RoundTrip(r *http.Request) (*http.Response, error) {
	if t.Base == nil {
		t.Base = http.DefaultTransport
	}
	s := FromContext(r.Context())
	if s == nil {
		return t.Base.RoundTrip(r)
	}
	if err := s.Start(); err != nil {
		if r.Body != nil {
			_ = r.Body.Close()
		}
		return nil, err
	}
	r = r.Clone(Outside(r.Context())) // a second Transport in Base must not count the receipts again
	s.writeHeaders(r.Header.Set)
	resp, err := t.Base.RoundTrip(r)
	if err != nil {
		s.Finish(Report{}, "")
		return nil, err
	}
	call := r.Method + " " + r.URL.Host + r.URL.Path
	report, err := s.finishCall(call, resp.Header.Values(ReceiptHeader), resp.StatusCode < http.StatusBadRequest)
	if err != nil {
		_ = resp.Body.Close()
		return nil, err
	}
	if len(report.Receipts) > 0 {
		resp.Body = &responseBody{resp.Body, s, call}
	}
	return resp, nil
}

// responseBody makes the run rollback-only if the body cannot be read. The receipts are already counted, but the
// application sees a failed call and may repeat it (H2).
type responseBody struct {
	io.ReadCloser
	scope *Scope
	call  string
}

func (b *responseBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err != nil && err != io.EOF && b.scope.Start() == nil {
		b.scope.Finish(Report{Failure: RollbackOnly}, b.call+": "+err.Error())
	}
	return n, err
}

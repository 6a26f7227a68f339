package concordat

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"net"
	"net/http"
	"strings"
)

// maxHeld is how much of a response the middleware holds back.
const maxHeld = 1 << 20

// Middleware is [Service.Middleware] with the default configuration. It panics if CONCORDAT_SIGNING_KEYS has an invalid key.
func Middleware(next http.Handler) http.Handler {
	service, err := NewService(ServiceConfig{})
	if err != nil {
		panic(err)
	}
	return service.Middleware(next)
}

// Middleware lets a handler take part in its callers' transactions. Put it around the router, or pass it to Echo's
// WrapMiddleware. A request without a transaction works as before, also on a [Strict] pool. A transaction that cannot be
// verified gets status 403, and the handler does not run.
//
// In a transaction, it holds the response until the handler returns. If the status is below 400 and there is no
// grpc-status other than 0, it prepares the handler's work and adds the receipts. Otherwise, and after a panic, a
// cancellation or the timeout, it rolls back. If the work cannot commit, it replaces a successful response by status 409
// or 500. A handler that reports a failure in any other way must call [SetRollbackOnly].
//
// A handler that flushes or writes more than 1 MiB is prepared at that moment, and its later statements fail.
// It cannot hijack the connection.
func (s *Service) Middleware(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		ctx, incoming, err := s.Join(req.Context(), req.Method, req.URL.EscapedPath(), req.Header[TransactionHeader])
		switch {
		case errors.Is(err, ErrRefused):
			w.Header().Set(ReceiptsHeader, "refused")
			writeError(w, err)
		case err != nil:
			writeError(w, err)
		case incoming == nil:
			serveWith(ctx, next, w, req)
		default:
			held := &heldResponse{ResponseWriter: w, request: incoming, client: req.Context(), before: w.Header().Clone()}
			defer held.close()
			serveWith(ctx, next, held, req)
			held.handlerReturned()
		}
	})
}

// serveWith calls a handler with another context. That takes a copy of the request, but code further out reads what the
// handler sets in it: metrics use the pattern, and the server deletes the files of the form.
func serveWith(ctx context.Context, next http.Handler, w http.ResponseWriter, req *http.Request) {
	inner := req.WithContext(ctx)
	defer func() {
		if inner.Pattern != req.Pattern || inner.MultipartForm != req.MultipartForm {
			req.Pattern, req.MultipartForm = inner.Pattern, inner.MultipartForm
		}
	}()
	next.ServeHTTP(w, inner)
}

func writeError(w http.ResponseWriter, err error) {
	status := http.StatusInternalServerError
	switch {
	case errors.Is(err, ErrRollbackOnly): // whatever has caused it
	case errors.Is(err, ErrConflict), errors.Is(err, ErrSecondCall):
		status = http.StatusConflict
	case errors.Is(err, ErrRefused):
		status = http.StatusForbidden
	case errors.Is(err, ErrNoTransaction):
		status = http.StatusBadRequest
	}
	http.Error(w, err.Error(), status)
}

// effectiveStatus returns 500 for a failure of the gRPC protocol, which has status 200 and reports in a header or trailer.
func effectiveStatus(status int, header http.Header) int {
	for _, name := range []string{"Grpc-Status", http.TrailerPrefix + "Grpc-Status", http.TrailerPrefix + "grpc-status"} {
		if code := header.Get(name); code != "" && code != "0" {
			return max(status, http.StatusInternalServerError)
		}
	}
	return status
}

type responseState int

const (
	holding  responseState = iota // the handler runs, and nothing has been sent
	implicit                      // it has returned without writing, and the request was finished as a success
	passing                       // writes go to the client
)

// heldResponse keeps a response back until the request is prepared.
type heldResponse struct {
	http.ResponseWriter
	request *IncomingRequest
	client  context.Context
	state   responseState

	before http.Header // as the handler found it
	header http.Header // when the handler set the status
	status int
	body   []byte
	err    error // that has replaced the response

	cancelLog func() bool // stops the logging of an error that no response could carry; may be nil
}

func (h *heldResponse) WriteHeader(status int) {
	switch {
	case h.status != 0:
	case status < 200 && status != http.StatusSwitchingProtocols:
		h.ResponseWriter.WriteHeader(status)
	case h.state == passing: // the answer to a panic
		h.status = status
		h.ResponseWriter.WriteHeader(status)
	case h.state == implicit: // the framework renders the handler's error
		h.status, h.header = status, h.Header().Clone()
		h.send(h.request.Withdraw(status))
	default:
		h.status, h.header = status, h.Header().Clone()
	}
}

func (h *heldResponse) Write(p []byte) (int, error) {
	h.WriteHeader(http.StatusOK)
	if h.state == holding && len(h.body)+len(p) <= maxHeld {
		h.body = append(h.body, p...)
		return len(p), nil
	}

	if h.finish(); h.err != nil {
		return 0, h.err
	}
	return h.ResponseWriter.Write(p)
}

func (h *heldResponse) Flush() { _ = h.FlushError() }

func (h *heldResponse) FlushError() error {
	h.WriteHeader(http.StatusOK)
	// A gRPC server flushes before it sets the status in a trailer, so success is not known yet.
	if h.state == holding && strings.HasPrefix(h.header.Get("Content-Type"), "application/grpc") {
		return nil
	}

	if h.finish(); h.err != nil {
		return h.err
	}
	return http.NewResponseController(h.ResponseWriter).Flush()
}

func (h *heldResponse) handlerReturned() {
	switch status := effectiveStatus(h.status, h.Header()); {
	case status == 0:
		h.finishImplicitly()
	case status >= http.StatusBadRequest:
		h.request.Close() // interrupts the statements of other goroutines
		h.finish()
	default:
		h.finish()
	}
}

// finish ends the request and sends the response, unless that has happened.
func (h *heldResponse) finish() {
	if h.state == holding {
		h.WriteHeader(http.StatusOK)
		h.send(h.request.Finish(effectiveStatus(h.status, h.Header())))
	}
}

// finishImplicitly ends a request whose handler has written nothing. In net/http that means status 200. But in Echo the
// handler may have returned an error, which is rendered after the middleware. So this prepares, but writes no status:
// a later one still reaches the caller, and WriteHeader then withdraws the receipts.
func (h *heldResponse) finishImplicitly() {
	receipts, err := h.request.Finish(http.StatusOK)
	if err != nil && !insideEcho(h.ResponseWriter) {
		h.status = http.StatusInternalServerError
		h.send(receipts, err)
		return
	}

	if err != nil {
		// Writing this error would hide the handler's own. If none follows, the header alone fails the run.
		receipts, _ = h.request.Withdraw(http.StatusOK)
		h.cancelLog = context.AfterFunc(h.client, func() { log.Print(err) })
	}
	h.Header().Set(ReceiptsHeader, receipts)
	h.state = implicit
}

// insideEcho recognizes Echo's Response by its hooks. The answer only decides which of two errors the caller gets.
func insideEcho(w http.ResponseWriter) bool {
	switch w := w.(type) {
	case interface {
		Before(func())
		After(func())
	}:
		return true
	case interface{ Unwrap() http.ResponseWriter }:
		return insideEcho(w.Unwrap())
	}
	return false
}

// send passes on what was held, or else the error.
func (h *heldResponse) send(receipts string, err error) {
	h.state, h.err = passing, err
	if h.cancelLog != nil {
		h.cancelLog()
	}
	header := h.Header()
	later := maps.Clone(header)
	clear(header)

	if err != nil {
		maps.Copy(header, h.before)
		header.Set(ReceiptsHeader, receipts)
		writeError(h.ResponseWriter, err)
		return
	}

	maps.Copy(header, h.header)
	header.Set(ReceiptsHeader, receipts)
	for name, values := range later {
		if strings.HasPrefix(name, http.TrailerPrefix) { // HTTP/1.1 must know of trailers before it chooses the encoding
			header[name] = values
		}
	}
	h.ResponseWriter.WriteHeader(h.status)
	if len(h.body) > 0 {
		_, h.err = h.ResponseWriter.Write(h.body)
		h.body = nil
	}

	for name, values := range later {
		if _, sent := h.header[name]; !sent && name != ReceiptsHeader && h.header["Trailer"] != nil {
			header[name] = values
		}
	}
}

// close also runs after a panic, which a middleware further out may answer.
func (h *heldResponse) close() {
	h.request.Close()
	if h.state != holding {
		return
	}
	h.state, h.status = passing, 0

	// That answer may even have status 200, and "none" would then tell the caller that all is well. Without the header,
	// an error status is a failed call, and any other fails the run.
	h.Header().Del(ReceiptsHeader)
	if receipts, _ := h.request.Finish(http.StatusInternalServerError); strings.HasPrefix(receipts, "failed") {
		h.Header().Set(ReceiptsHeader, receipts)
	}
}

func (h *heldResponse) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	return nil, nil, fmt.Errorf("concordat: a hijacked connection cannot return receipts; make the call with concordat.Local: %w", http.ErrNotSupported)
}

// CloseNotify is deprecated in net/http, but gin needs it to stream.
func (h *heldResponse) CloseNotify() <-chan bool {
	closed := make(chan bool, 1)
	context.AfterFunc(h.client, func() { closed <- true })
	return closed
}

// Unwrap lets an [http.ResponseController] set deadlines.
func (h *heldResponse) Unwrap() http.ResponseWriter { return h.ResponseWriter }

// Package nethttp is the adapter for net/http: the middleware of a service, and the transport of a client.
package nethttp

import (
	"context"
	"io"
	"net/http"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Middleware joins the transactions of a service's callers. Package concordat documents it.
func Middleware(s *request.Service, next http.Handler) http.Handler {
	inFiber := isFiberAdaptor(next)

	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		ctx, incoming, answer := s.Join(req.Context(), req.Method, req.URL.EscapedPath(), req.Header)
		switch {
		case answer != nil:
			writeAnswer(w, req, answer)
		case incoming == nil:
			serveWith(next, w, req, forHandler(ctx, req))
		case inFiber:
			incoming.Close()
			writeAnswer(w, req, request.Refusal(errFiber))
		default:
			buffered := &bufferedResponse{ResponseWriter: w, incoming: incoming, ctx: ctx, client: req.Context(), before: w.Header().Clone()}
			defer buffered.close()
			buffered.inner = forHandler(context.WithValue(ctx, handlerOutcomeKey{}, &buffered.outcome), req)
			serveWith(next, buffered, req, buffered.inner)
			buffered.handlerReturned()
		}
	})
}

// forHandler returns a copy of a request with another context, and without the transaction header. If the handler passed
// that on, as a reverse proxy does, the next service would prepare work that nobody commits.
func forHandler(ctx context.Context, req *http.Request) *http.Request {
	inner := req.WithContext(ctx)
	if req.Header[wire.TransactionName] != nil {
		inner.Header = req.Header.Clone()
		inner.Header.Del(wire.TransactionName)
	}
	return inner
}

// serveWith calls a handler with a copy of the request. Code further out reads what the handler sets in it: metrics use the
// pattern, and the server deletes the files of the form.
func serveWith(next http.Handler, w http.ResponseWriter, req, inner *http.Request) {
	defer func() {
		if inner.Pattern != req.Pattern || inner.MultipartForm != req.MultipartForm {
			req.Pattern, req.MultipartForm = inner.Pattern, inner.MultipartForm
		}
	}()
	next.ServeHTTP(w, inner)
}

func writeAnswer(w http.ResponseWriter, req *http.Request, answer *request.Answer) {
	// A sender that is still writing its body would see a broken connection instead of the advice to try again.
	if tryAgain := answer.Status == http.StatusMisdirectedRequest || answer.Status == http.StatusTooManyRequests; tryAgain && req.Body != nil {
		_, _ = io.Copy(io.Discard, req.Body)
	}

	if answer.Receipts != "" {
		setReceipts(w.Header(), answer.Receipts)
	}
	if answer.Err == nil {
		w.WriteHeader(answer.Status)
		return
	}
	http.Error(w, answer.Err.Error(), answer.Status)
}

// setReceipts also keeps caches from storing the response, which may show data that never commits.
func setReceipts(header http.Header, receipts string) {
	header.Set(wire.ReceiptsName, receipts)
	header.Set("Cache-Control", "no-store")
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

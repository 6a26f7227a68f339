// Package nethttp is the net/http adapter. It provides the server middleware and the client transport.
package nethttp

import (
	"context"
	"io"
	"net/http"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Middleware joins the transactions of a service's callers. See concordat.Service.Middleware.
func Middleware(s *request.Service, next http.Handler) http.Handler {
	inFiber := isFiberAdaptor(next)

	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		ctx, incoming, answer := s.Join(req.Context(), req.Method, req.URL.EscapedPath(), req.Header)
		switch {
		case answer != nil: // the library answers the request itself, for example to refuse it
			writeAnswer(w, req, answer)
		case incoming == nil: // there is no transaction for this middleware to finish
			serveWith(next, w, req, forHandler(ctx, req))
		case inFiber: // Fiber runs the handler after we return, too late for the transaction
			incoming.Close()
			writeAnswer(w, req, s.Refuse(req.Header, errFiber))
		default:
			// Buffer the response, because its header must carry receipts that exist only after the handler returns.
			// The gin and Echo adapters report a handler's failure through buffered.outcome, which they find in the
			// context.
			buffered := &bufferedResponse{ResponseWriter: w, incoming: incoming, ctx: ctx, client: req.Context(), before: w.Header().Clone()}
			defer buffered.close()
			buffered.inner = forHandler(context.WithValue(ctx, handlerOutcomeKey{}, &buffered.outcome), req)
			serveWith(next, buffered, req, buffered.inner)
			buffered.handlerReturned()
		}
	})
}

// forHandler returns a copy of the request with a new context and without the transaction header. If the handler
// forwarded that header, as a reverse proxy does, the next service would prepare work that is never committed.
func forHandler(ctx context.Context, req *http.Request) *http.Request {
	inner := req.WithContext(ctx)
	if req.Header[wire.TransactionName] != nil {
		inner.Header = req.Header.Clone()
		inner.Header.Del(wire.TransactionName)
	}
	return inner
}

// serveWith calls the handler with inner, and then copies two fields back to the original request. Outer metrics
// middleware reads Pattern, and the server needs MultipartForm to delete temporary files.
func serveWith(next http.Handler, w http.ResponseWriter, req, inner *http.Request) {
	defer func() {
		if inner.Pattern != req.Pattern || inner.MultipartForm != req.MultipartForm {
			req.Pattern = inner.Pattern
			req.MultipartForm = inner.MultipartForm
		}
	}()
	next.ServeHTTP(w, inner)
}

func writeAnswer(w http.ResponseWriter, req *http.Request, answer *request.Answer) {
	// These two statuses ask the caller's library to resend the request. Drain the body first, because a client that is
	// still uploading would otherwise see a broken connection instead of the status.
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

// setReceipts sets the receipts header and disables caching, since the response may contain data that never commits.
func setReceipts(header http.Header, receipts string) {
	header.Set(wire.ReceiptsName, receipts)
	header.Set("Cache-Control", "no-store")
}

// effectiveStatus maps a gRPC failure to 500. gRPC responds with 200, and reports errors in a header or trailer.
func effectiveStatus(status int, header http.Header) int {
	for _, name := range []string{"Grpc-Status", http.TrailerPrefix + "Grpc-Status", http.TrailerPrefix + "grpc-status"} {
		if code := header.Get(name); code != "" && code != "0" {
			return max(status, http.StatusInternalServerError)
		}
	}
	return status
}

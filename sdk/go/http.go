package concordat

import (
	"net/http"

	"github.com/concordat-tx/concordat/sdk/go/internal/adapters/nethttp"
)

// Middleware lets the routes of [ServiceConfig] take part in their callers' transactions. Put it around the router, or pass
// it to Echo's WrapMiddleware. A request without a transaction commits by itself, and a strict pool accepts its context.
// A transaction that cannot be verified, or that reaches another route, gets status 403, and the handler does not run.
//
// Handlers do not see [TransactionHeader], and a response in a transaction has "Cache-Control: no-store".
//
// In a transaction, it buffers the response until the handler returns. If the status is below 400 and there is no
// grpc-status other than 0, it prepares the handler's work and adds the receipts. Otherwise, and after a panic, a
// cancellation or the timeout, it rolls back. If the work cannot commit, it replaces a successful response by status 409
// or 500. A handler that reports a failure in any other way must call [SetRollbackOnly].
// gin and Echo also need the module concordatgin or concordatecho.
//
// A transaction [WithHold] ends with an OPTIONS request to the URL of its first call, which the middleware answers itself.
// So it must come before whatever answers or rejects OPTIONS: the router, CORS and authentication.
//
// A handler that flushes or writes more than 1 MiB is prepared at that moment, and its later statements fail.
// It cannot hijack the connection.
func (s *Service) Middleware(next http.Handler) http.Handler {
	return nethttp.Middleware(s.service, next)
}

// Transport returns a transport that passes the run of a request's context on to services, and collects their receipts.
// If base is nil, it uses [http.DefaultTransport]. Outside a run it works like base.
//
// A call without a response, or with a status of 400 or more, leaves nothing, and the run may continue. Any other
// response must have receipts, or the call fails with [ErrMissingReceipt]. So make calls to servers that take no part
// with an [Outside] context.
//
// In a transaction [WithHold], it keeps each request body in memory, because it may have to try several replicas.
// A redirect to another origin (scheme, host or port) fails the run.
//
// A call can also fail after its service has succeeded: the body breaks off, or CheckRedirect rejects the redirect.
// If that service has written, return the error. Going on would commit those writes, so it ends in [ErrRollbackOnly].
// It is fine to leave a body unread, and to stop at a redirect with [http.ErrUseLastResponse].
func Transport(base http.RoundTripper) http.RoundTripper {
	return nethttp.Transport(base)
}

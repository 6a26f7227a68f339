package concordat

import (
	"net/http"

	"github.com/concordat-tx/concordat/sdk/go/internal/adapters/nethttp"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// The headers that callers and services exchange.
const (
	TransactionHeader = "Concordat-Transaction" // sent with a request
	ReceiptsHeader    = "Concordat-Receipts"    // returned in the response
)

// Middleware lets the routes in [ServiceConfig] take part in their callers' transactions. Wrap your router with it, or
// pass it to Echo's WrapMiddleware. A request without a transaction can use wrapped pools as usual, and its work
// commits on its own. If a request has a transaction header, but the header cannot be verified or the route is not
// listed, the response is 403 and the handler does not run.
//
// [TransactionHeader] is hidden from handlers, and transactional responses carry "Cache-Control: no-store".
//
// In a transaction, the middleware buffers the response until the handler returns. If the status is below 400 and
// grpc-status is 0 or absent, it prepares the handler's work and adds the receipts. Otherwise it rolls back, as it also
// does after a panic, cancellation or timeout. If the work cannot commit, a successful response is replaced with status
// 409 or 500. A handler that reports failure in any other way must call [SetRollbackOnly]. gin and Echo also need the
// concordatgin, concordatecho or concordatecho5 module.
//
// A transaction that uses [WithHold] ends by sending an OPTIONS request to the URL of its first call to the service.
// The middleware answers that request, so install the middleware ahead of anything that answers or rejects OPTIONS,
// such as the router, CORS and authentication.
//
// If a handler flushes or writes more than 1 MiB, its work is prepared at that point and later statements fail. A
// handler in a transaction cannot hijack the connection.
func (s *Service) Middleware(next http.Handler) http.Handler {
	return nethttp.Middleware(s.service, next)
}

// Transport returns a transport that propagates the run in a request's context to services, and collects their
// receipts. If base is nil, it uses [http.DefaultTransport]. Outside a run, it behaves like base.
//
// In a run, it calls only hosts that cannot be public, such as 10.0.0.7, payments or payments.shop.svc, and the given
// destinations. Any other call fails with [ErrRollbackOnly] before it is sent. A destination is a host, HOST:PORT,
// *.DOMAIN or a URL, and Transport panics if one is malformed. Name only your own services, because a server that
// receives the signed header can call them inside the transaction.
//
// If a call gets no response, or a status of 400 or higher, its work does not commit and the run may continue. Any
// other response must include receipts, or the call fails with [ErrMissingReceipt]. Use an [Outside] context to call
// servers that do not take part. A redirect to another origin (scheme, host or port) fails the run.
//
// With [WithHold], request bodies are buffered in memory, because a call may have to try several replicas.
//
// A call can also fail after the service has succeeded, if the body is truncated or CheckRedirect rejects a redirect.
// If that service wrote anything, your code must return the error. If it continues instead, the failed call's writes
// would be committed; to prevent that, the run fails with [ErrRollbackOnly]. It is fine to leave a body unread, or to
// stop at a redirect with [http.ErrUseLastResponse].
func Transport(base http.RoundTripper, destinations ...string) http.RoundTripper {
	named, err := wire.ParseDestinations(destinations)
	if err != nil {
		panic(err)
	}
	return nethttp.Transport(base, named)
}

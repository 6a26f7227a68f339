// Package adapter is the API for writing an adapter, which connects an HTTP or RPC framework to the library.
// Applications that use net/http or one of the supplied modules do not need it.
//
// A server adapter calls [Join] before each handler and [IncomingRequest.Finish] after it. A client adapter describes
// each outgoing request as a [Call], and [Call.Do] adds the signed transaction header and collects the receipts from
// the response.
//
// This package is unstable and may change in any release.
package adapter

import (
	"context"
	"net/http"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/internal/adapters/nethttp"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// An Answer is the response that a framework adapter must send.
type Answer struct {
	// Status is the HTTP status. The library itself generates 200, 400, 403, 409, 421, 429 and 500.
	Status int
	// Receipts is the value of [concordat.ReceiptsHeader], or empty if the header must be omitted. When you send it
	// over HTTP, also replace the handler's Cache-Control value with "no-store", because the response may contain data
	// that never commits.
	Receipts string
	// Err, if not nil, replaces the handler's response. Send its text as the body.
	Err error
}

// Join verifies a request's transaction header and joins the transaction. It is intended for adapters of frameworks
// that cannot use [concordat.Service.Middleware]. Call it for every request, including OPTIONS, on the handler's
// goroutine and before routing and authentication. The method and path select the [concordat.Route]. Pass the path
// escaped, as in the request line, and use POST for an RPC.
//
// If Join returns an Answer, send it and do not run the handler. Statuses 421 and 429 ask the client to resend the
// request. Drain the request body before sending either, or a client that is still uploading may see a broken
// connection instead of the status.
//
// If there is no Answer, run the handler with the returned context and with [concordat.TransactionHeader] removed. If
// the handler forwarded that header, the next service would prepare work whose receipts nobody collects, so that work
// would never commit.
//
// The IncomingRequest is nil if there is no transaction, if the route ignores it, or if an outer adapter has already
// joined it. If it is not nil, call Finish before sending the first byte of the response, and then call Close.
func Join(ctx context.Context, service *concordat.Service, method, path string, headers http.Header) (context.Context, *IncomingRequest, *Answer) {
	ctx, incoming, answer := request.ServiceOf(service).Join(ctx, method, path, headers)
	if incoming == nil {
		return ctx, nil, (*Answer)(answer)
	}
	return ctx, &IncomingRequest{incoming}, nil
}

// An IncomingRequest is a request in a caller's transaction; see [Join]. It is not safe for concurrent use.
type IncomingRequest struct{ incoming request.Joined }

// Finish ends the request's work. If the HTTP status is below 400, the work is prepared, or kept open in a hold.
// Otherwise its writes are rolled back. Call Finish only once.
//
// Pass 500 if the framework reported an error. If the framework sends a successful status despite that error, also call
// [IncomingRequest.Withdraw] afterwards.
func (in *IncomingRequest) Finish(status int) Answer {
	return Answer(in.incoming.Finish(status))
}

// Matched records the route pattern that the framework matched, so that warnings are logged only once per route. Call
// it before Finish.
func (in *IncomingRequest) Matched(pattern string) {
	in.incoming.Matched(pattern)
}

// Withdraw rolls back the work that Finish prepared or held. It is for frameworks that reveal a handler's error only
// after Finish. Send the answer that Withdraw returns; the answer from Finish must never be sent.
//
// Pass the response's actual status. If that status is below 400, the caller would assume that the work will commit.
// Withdraw then fails the whole run, unless the request had nothing to commit.
func (in *IncomingRequest) Withdraw(status int) Answer {
	return Answer(in.incoming.Withdraw(status))
}

// Close cancels the request's context, and rolls back any work that Finish has not prepared or held. Defer it, so that
// it also runs after a panic. It is safe to call more than once.
func (in *IncomingRequest) Close() {
	in.incoming.Close()
}

// WatchHandler lets an adapter report handler failures that [concordat.Service.Middleware] cannot see. In some
// frameworks, a handler can write a success status and then fail without changing that status. The adapters for gin
// and Echo use this function.
//
// Call it with the request's context before the handler runs, and call the returned function after an error or panic.
// The request then rolls back regardless of its status. Outside a transaction, the returned function does nothing. The
// pattern argument is the same as for [IncomingRequest.Matched].
func WatchHandler(ctx context.Context, pattern string) (failed func()) {
	return nethttp.WatchHandler(ctx, pattern)
}

// A Call is one request to a service. It is intended for adapters of clients that cannot use [concordat.Transport].
// Following a redirect counts as a separate call.
//
// The library does not check where a Call goes, because a client such as a gRPC connection is bound to one server. If
// yours can call any host, it must keep the signed header from those that the application has not named.
type Call struct {
	// Method is the HTTP method, which is covered by the signature. Empty means GET. Use POST for an RPC.
	Method string
	// Host, such as "seats:8080", identifies the service in the console if the response includes no service name. It
	// must not contain secrets.
	Host string
	// Header contains the application's headers or RPC metadata, with canonical keys. It is not modified.
	Header http.Header
	// Send sends the request once, without following redirects. It is called again if the service was busy, or if the
	// request reached a replica that does not own the run's hold. Resending is safe, because no handler has run in
	// either case. The adapter must return the last response to the application.
	Send func(context.Context, Try) Reply
	// Repeatable reports whether Send can resend the body even without [Try.KeepBody].
	Repeatable bool
	// EndHold tells the service to prepare or roll back its hold, by sending an OPTIONS request with no body to the
	// call's URL. EndHold may be called from any goroutine until the transaction ends. If it is nil, the call fails in
	// transactions that use [concordat.WithHold].
	EndHold func(context.Context, Try) Reply

	// Redirects contains the [concordat.ReceiptsHeader] values of the redirect responses that led to this call. If the
	// call fails, the work of the redirected requests does not commit either.
	Redirects []string
	// CrossOrigin reports whether a redirect changed the scheme, host or port of the original request. In a
	// transaction, such a call fails rather than reveal the signed header.
	CrossOrigin bool
}

// RegisterClient records that the application has wrapped a client. Call it when you create an adapter.
//
// The library uses this information to detect a misconfigured service. If a service has wrapped neither a pool nor a
// client, its writes could commit outside the transaction. In such a service, the library therefore fails transactional
// requests that are likely to write: POST, PUT, PATCH and DELETE requests, and any request to a [concordat.Require]
// route.
func RegisterClient() { request.HasWrapped.Store(true) }

// A Try contains the instructions for sending a [Call] once.
type Try struct {
	// Header replaces all headers of the request. If it is nil, send the request unchanged.
	Header http.Header
	// KeepBody asks the adapter to buffer the body in memory, because the request may be resent.
	KeepBody bool
	// NewConnection asks the adapter to avoid reusing connections, so that a load balancer picks a replica again.
	NewConnection bool
}

// A Reply describes the response to a [Try].
type Reply struct {
	// Status is the HTTP status, or 0 if there was no response. An RPC adapter must preserve the statuses listed in
	// [Answer]. For any other error of a call, it should use a 4xx status if the service declined, and 500 if something
	// broke. Statuses 0, 502, 503 and 504 indicate an outage: if the run then rolls back, the library reports the
	// outage to the cluster as the cause.
	Status int
	// Receipts contains all values of [concordat.ReceiptsHeader].
	Receipts []string
	// Target identifies the request in error messages, as in "GET https://seats/12A". Omit anything that may be secret,
	// such as the query string.
	Target string
	// Describe returns text for an error message: the status and the start of the body, or the reason why there was no
	// response. It is called only if the application will not receive the response. It may be nil.
	Describe func() string
	// ConnectFailed reports that no connection was established, so no server can have received the request. If the run
	// has a hold, the library then resends the request, because a load balancer may choose another replica.
	ConnectFailed bool
}

// Do makes the call as part of the run in ctx. Outside a run, it simply calls Send once. If Do returns an error, pass
// it to the application instead of a response; Send may not have been called.
func (c Call) Do(ctx context.Context) error {
	return c.internal().Do(ctx)
}

// Undelivered reports that the application received an error after [Call.Do] had accepted the response, for example
// because the body was truncated. Pass that response's [Reply.Receipts] and a non-nil cause.
//
// The application now believes that the call failed, so the call's writes must not commit. The same applies to earlier
// requests in its redirect chain. If any of these requests wrote data, the calling handler or transaction function
// fails with [concordat.ErrRollbackOnly], even if it reports success.
//
// The application also receives an error if its HTTP client refuses to follow a redirect. If your adapter cannot tell
// whether the client will follow a redirect, you can assume that it will not, and call Undelivered. If the client then
// does follow it, pass the same receipts in the next call's [Call.Redirects]. This cancels the effect of Undelivered.
func (c Call) Undelivered(ctx context.Context, receipts []string, cause error) {
	c.internal().Undelivered(ctx, receipts, cause)
}

func (c Call) internal() request.Call {
	return request.Call{
		Method: c.Method, Host: c.Host, Header: c.Header, Send: sendFunc(c.Send), EndHold: sendFunc(c.EndHold),
		Repeatable: c.Repeatable, Redirects: c.Redirects, CrossOrigin: c.CrossOrigin,
	}
}

func sendFunc(send func(context.Context, Try) Reply) wire.SendFunc {
	if send == nil {
		return nil
	}
	return func(ctx context.Context, try wire.Try) wire.Reply {
		return wire.Reply(send(ctx, Try(try)))
	}
}

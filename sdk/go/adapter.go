package concordat

import (
	"context"
	"net/http"

	"github.com/concordat-tx/concordat/sdk/go/internal/adapters/nethttp"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// The headers that callers and services exchange.
const (
	TransactionHeader = "Concordat-Transaction" // of a request
	ReceiptsHeader    = "Concordat-Receipts"    // of its response
)

// An Answer tells the adapter of a framework what to respond.
//
// Like the rest of the API for adapters, it is unstable: it may change in any release.
type Answer struct {
	// Status is the HTTP status. The library's own are 200, 400, 403, 409, 421, 429 and 500.
	Status int
	// Receipts is the value of [ReceiptsHeader]. Unless it is empty, send it, and over HTTP also
	// "Cache-Control: no-store" instead of the handler's value: a response may show data that never commits.
	Receipts string
	// Err, unless it is nil, replaces the handler's response: its text is the body.
	Err error
}

// Join begins to serve a request. It is for adapters of frameworks that cannot use [Service.Middleware]. Call it on the
// handler's goroutine, before routing and authentication, also for OPTIONS.
// method and path select the [Route]; the path is escaped as in the request line, and an RPC counts as a POST.
//
// If it returns an answer, send that, and do not run the handler. For status 421 and 429, read the request's body first.
//
// Otherwise run the handler with the returned context, and without [TransactionHeader]: a handler that passed it on would
// cause work that nobody commits. If the request is not nil, finish it before the first byte of the response, and close it.
// It is nil if there is no transaction, if the route ignores it, or if an adapter further out has joined it.
//
// Like the rest of the API for adapters, it is unstable: it may change in any release.
func (s *Service) Join(ctx context.Context, method, path string, headers http.Header) (context.Context, *IncomingRequest, *Answer) {
	ctx, incoming, answer := s.service.Join(ctx, method, path, headers)
	if incoming == nil {
		return ctx, nil, (*Answer)(answer)
	}
	return ctx, &IncomingRequest{incoming}, nil
}

// An IncomingRequest is a request in a caller's transaction; see [Service.Join]. It is not safe for concurrent use.
//
// Like the rest of the API for adapters, it is unstable: it may change in any release.
type IncomingRequest struct{ incoming request.Joined }

// Finish ends the request's work. If status, an HTTP status, is below 400, the work is prepared or held for the commit.
// Otherwise its writes are undone. If the framework has reported an error, pass 500; if the caller gets a success nevertheless,
// call [IncomingRequest.Withdraw] afterwards. Call Finish only once.
func (in *IncomingRequest) Finish(status int) Answer {
	return Answer(in.incoming.Finish(status))
}

// Matched reports the pattern that the framework's router has matched, so that a warning is logged once for each.
// Call it before Finish.
func (in *IncomingRequest) Matched(pattern string) {
	in.incoming.Matched(pattern)
}

// Withdraw takes Finish back, for a framework that reveals the handler's error only afterwards. It rolls the work back, so
// the answer of Finish must never be sent. status is that of the response. One below 400 fails the run, because the caller
// could not tell that the work is gone, unless the request had nothing to commit.
func (in *IncomingRequest) Withdraw(status int) Answer {
	return Answer(in.incoming.Withdraw(status))
}

// Close cancels the request's context, and rolls back unless Finish has kept the work. Defer it, so that it follows a panic
// too. It may be called several times.
func (in *IncomingRequest) Close() {
	in.incoming.Close()
}

// WatchHandler is for the adapter of a framework that runs inside [Service.Middleware], and keeps a successful status if a
// handler fails after it has written one. The modules concordatgin and concordatecho use it.
//
// Call it with the request's context before the handler runs, and call failed after an error or a panic. The request is
// then rolled back, whatever its status is. Outside a transaction, failed does nothing.
// pattern is as for [IncomingRequest.Matched].
//
// Like the rest of the API for adapters, it is unstable: it may change in any release.
func WatchHandler(ctx context.Context, pattern string) (failed func()) {
	return nethttp.WatchHandler(ctx, pattern)
}

// A Call is one request to a service. It is for adapters of clients that cannot use [Transport].
// A request that follows a redirect is a call of its own.
//
// Like the rest of the API for adapters, it is unstable: it may change in any release.
type Call struct {
	// Method is the HTTP method, which the signature covers. Empty means GET, and an RPC counts as a POST.
	Method string
	// Host identifies the service in the console if its response has no name, as in "seats:8080". It must have no secret.
	Host string
	// Header has the application's headers, or the metadata of an RPC, with canonical names. It is not modified.
	Header http.Header
	// Send sends the request once, without following redirects. It is called again if no handler has run, because the
	// service was busy or another replica holds the transaction's work. Give the application the last response.
	Send func(context.Context, Try) Reply
	// Repeatable says that Send can send the body again even without [Try.KeepBody].
	Repeatable bool
	// EndHold sends an OPTIONS request without a body to the same URL. It may be called from any goroutine until the
	// transaction ends. If it is nil, the call fails in a transaction [WithHold].
	EndHold func(context.Context, Try) Reply

	// Redirects has the values of [ReceiptsHeader] of the redirects that have led to this call. If the call fails, their
	// work does not commit either.
	Redirects []string
	// CrossOrigin says that a redirect has led to another scheme, host or port than that of the first request. In a
	// transaction, the call then fails instead of revealing the signed header.
	CrossOrigin bool
}

// RegisterClient tells the library that the application has wrapped a client. An adapter calls it when it is created,
// because a service that has wrapped neither a pool nor a client fails the requests that should write.
//
// Like the rest of the API for adapters, it is unstable: it may change in any release.
func RegisterClient() { request.HasWrapped.Store(true) }

// A Try says how to send a [Call] once.
//
// Like the rest of the API for adapters, it is unstable: it may change in any release.
type Try struct {
	// Header replaces all headers of the request. If it is nil, send the request unchanged.
	Header http.Header
	// KeepBody asks to keep the body in memory, because further tries may follow.
	KeepBody bool
	// NewConnection asks to stop reusing connections if the client can, so that a load balancer chooses again.
	NewConnection bool
}

// A Reply describes the response to a [Try].
//
// Like the rest of the API for adapters, it is unstable: it may change in any release.
type Reply struct {
	// Status is the HTTP status, or 0 if there is no response. An RPC must preserve the statuses of an [Answer], and may
	// use 500 for all other errors. With 0, 502, 503 or 504, a rollback is reported to the cluster as a fault.
	Status int
	// Receipts has all values of [ReceiptsHeader].
	Receipts []string
	// Target names the request in errors, as in "GET https://seats/12A". It must have no secret, such as a query string.
	Target string
	// Describe returns the status and the start of the body, or why there is no response, for an error. It is called
	// only if the application will not get the response, and may be nil.
	Describe func() string
	// ConnectFailed reports that no connection was established, so that no server can have received the request.
	// A transaction that has a hold then tries again, because a load balancer may choose another replica.
	ConnectFailed bool
}

// Do makes the call in the run of ctx. Outside a run it only calls Send once.
// Return its error to the application instead of the response; Send may not have been called.
func (c Call) Do(ctx context.Context) error {
	return c.internal().Do(ctx)
}

// Undelivered reports that the application gets an error although [Call.Do] has accepted the response, as when the body
// breaks off. receipts is that response's [Reply.Receipts], and cause must not be nil.
//
// The application thinks that the call has failed. So if the call or its Redirects have written, the request can no longer
// succeed, and ends with [ErrRollbackOnly]. A call that follows the response as a redirect lifts that.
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

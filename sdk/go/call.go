package concordat

import (
	"cmp"
	"context"
	"net/http"
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// The headers that callers and services exchange.
const (
	TransactionHeader = "Concordat-Transaction" // of a request
	ReceiptsHeader    = "Concordat-Receipts"    // of its response
)

// A Call is one request to a service. It is for adapters of clients that cannot use [Transport].
// A request that follows a redirect is a call of its own.
type Call struct {
	// Method is the HTTP method, which the signature covers. Empty means GET, and an RPC counts as a POST.
	Method string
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
func RegisterClient() { request.HasWrapped.Store(true) }

// A Try says how to send a [Call] once.
type Try struct {
	// Header replaces all headers of the request. If it is nil, send the request unchanged.
	Header http.Header
	// KeepBody asks to keep the body in memory, because further tries may follow.
	KeepBody bool
	// NewConnection asks to stop reusing connections if the client can, so that a load balancer chooses again.
	NewConnection bool
}

// A Reply describes the response to a [Try].
type Reply struct {
	// Status is the HTTP status, or 0 if there is no response. An RPC must preserve the statuses of an [Answer], and may
	// use 500 for all other errors. With 0, 502, 503 or 504, a rollback is reported to the cluster as a fault.
	Status int
	// Receipts has all values of [ReceiptsHeader].
	Receipts []string
	// Describe returns the target, the status and the start of the body, separated by ": ", for an error. It is called
	// only if the application will not get the response, and may be nil.
	Describe func() string
}

// Do makes the call in the run of ctx. Outside a run it only calls Send once.
// Return its error to the application instead of the response; Send may not have been called.
func (c Call) Do(ctx context.Context) error {
	if r := request.From(ctx); r != nil {
		return r.Call(ctx, request.Call{
			Method: cmp.Or(c.Method, http.MethodGet), Header: c.Header, Send: sendFunc(c.Send), EndHold: sendFunc(c.EndHold),
			Repeatable: c.Repeatable, Redirects: c.Redirects, CrossOrigin: c.CrossOrigin,
		})
	}

	if err := request.CheckLostContext(ctx); err != nil {
		return err
	}

	var try Try
	if request.IsLocal(ctx) {
		try.Header = request.WithoutRun(c.Header)
	}
	c.Send(ctx, try)
	return nil
}

// Undelivered reports that the application gets an error although [Call.Do] has accepted the response, as when the body
// breaks off. receipts is that response's [Reply.Receipts], and cause must not be nil.
//
// The application thinks that the call has failed. So if the call or its Redirects have written, the request can no longer
// succeed, and ends with [ErrRollbackOnly]. A call that follows the response as a redirect lifts that.
func (c Call) Undelivered(ctx context.Context, receipts []string, cause error) {
	if r := request.From(ctx); r != nil {
		r.SetUndelivered(slices.Concat(c.Redirects, receipts), cause)
	}
}

func sendFunc(send func(context.Context, Try) Reply) request.SendFunc {
	if send == nil {
		return nil
	}
	return func(ctx context.Context, try request.Try) request.Reply {
		return request.Reply(send(ctx, Try(try)))
	}
}

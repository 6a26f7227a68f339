package concordat

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// An Answer tells the adapter of a framework what to respond.
type Answer struct {
	// Status is the HTTP status. The library's own are 200, 400, 403, 409, 421, 429 and 500.
	Status int
	// Receipts is the value of [ReceiptsHeader]. Unless it is empty, send it, and over HTTP also
	// "Cache-Control: no-store" instead of the handler's value: a response may show data that never commits.
	Receipts string
	// Err, unless it is nil, replaces the handler's response: its text is the body.
	Err error
}

// newAnswer returns an answer with the given status, or with that of err.
func newAnswer(status int, receipts string, err error) *Answer {
	switch {
	case err == nil:
	case errors.Is(err, ErrRollbackOnly): // even if a conflict has caused it
		status = http.StatusInternalServerError
	case errors.Is(err, ErrConflict), errors.Is(err, ErrSecondCall):
		status = http.StatusConflict
	case errors.Is(err, ErrNoTransaction):
		status = http.StatusBadRequest
	default:
		status = http.StatusInternalServerError
	}
	return &Answer{status, receipts, err}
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
func (s *Service) Join(ctx context.Context, method, path string, headers http.Header) (context.Context, *IncomingRequest, *Answer) {
	transaction := headers[TransactionHeader]

	// A context has a run only if it was passed on: by an adapter further out, or by code that calls a handler directly.
	// Treating the latter as an ordinary request would commit its work alone.
	if outer := request.From(ctx); outer != nil && (len(transaction) == 0 || serves(outer, transaction)) {
		return ctx, nil, s.joinAgain(outer, method, path)
	}

	route := s.route(method, path, len(transaction) > 0)
	if len(transaction) == 0 || route.Incoming == Ignore {
		if route.Incoming == Require {
			return ctx, nil, newAnswer(0, "", fmt.Errorf("%w: this request must be part of one, and has no header %s", ErrNoTransaction, TransactionHeader))
		}
		return request.Ordinary(ctx), nil, nil
	}

	run, signed, err := s.keys.Verify(method, transaction, time.Now())
	switch {
	case run.End == "" && !route.takesPart(): // the end of a hold belongs to the routes that have accepted its calls
		return ctx, nil, refusal(route.whyNot(method, path))
	case err != nil:
		return ctx, nil, refusal(err)
	case run.End != "" && method != http.MethodOptions:
		return ctx, nil, refusal(errors.New("only an OPTIONS request can end a hold"))
	case s.holder.IsElsewhere(run):
		return ctx, nil, &Answer{http.StatusMisdirectedRequest, signed.SignResponse("elsewhere " + s.holder.ID), request.ErrElsewhere}
	case run.End == header.Drop:
		return ctx, nil, &Answer{Status: http.StatusOK, Receipts: signed.SignResponse(s.holder.Drop(run).String())}
	}

	traced, endSpan := s.tracer.Start(ctx, "concordat.request", headers)
	r := request.Start(traced, request.Config{Run: run, Keys: s.keys, Incoming: &signed, InjectTrace: s.tracer.Inject})
	in := &IncomingRequest{request: r, method: method, path: path, route: route, endSpan: endSpan}

	err = s.holder.Admit(r)
	if err == nil && run.End == "" {
		_ = r.Apply(route.options()) // fails only if the request has ended already, which its statements and Finish report
		in.releaseGoroutine = r.ClaimGoroutine()
		return r.Context(), in, nil
	}
	defer in.Close()

	switch {
	case errors.Is(err, request.ErrBusy):
		return ctx, nil, &Answer{http.StatusTooManyRequests, signed.SignResponse("busy"), err}
	case run.End == header.Prepare: // it reports the error of Admit too
		receipts, err := r.PrepareHold()
		in.succeeded = err == nil
		return ctx, nil, newAnswer(http.StatusOK, receipts, err)
	}
	return ctx, nil, newAnswer(0, in.Finish(http.StatusInternalServerError).Receipts, err)
}

// serves reports whether r was begun for these values of the transaction header.
func serves(r *request.Request, transaction []string) bool {
	return r.Incoming() != nil && slices.Equal(transaction, []string{r.Incoming().Value})
}

// joinAgain applies the keys and the route of this service to a request that is in a run already.
func (s *Service) joinAgain(r *request.Request, method, path string) *Answer {
	route := s.route(method, path, true)

	var err error
	if !route.takesPart() {
		err = route.whyNot(method, path)
	} else if signed := r.Incoming(); signed != nil && len(s.keys) > 0 {
		_, _, err = s.keys.Verify(signed.Method, []string{signed.Value}, time.Now())
	}
	if err != nil {
		_ = r.SetRollbackOnly("the request has reached a route that does not join", err)
		return refusal(err)
	}

	if err := r.Apply(route.options()); err != nil {
		return newAnswer(0, "", err)
	}
	return nil
}

func (r Route) takesPart() bool { return r.Incoming == Accept || r.Incoming == Require }

// whyNot explains the refusal of a route that takes no part.
func (e *routeEntry) whyNot(method, path string) error {
	if e == ambiguousPath {
		return fmt.Errorf(`routers disagree about the path %s, so its route is unknown; send it without "%%2F", "/./" and "/../"`, path)
	}
	return fmt.Errorf("%s %s takes no part in transactions; name it in ServiceConfig.Routes with Incoming: concordat.Accept, or call it as local work", method, path)
}

func refusal(why error) *Answer {
	return &Answer{http.StatusForbidden, header.Refusal(why.Error()), fmt.Errorf("concordat: transaction refused: %w", why)}
}

func (r Route) options() request.Route {
	return request.Route{Isolation: levelName(r.Isolation), MaxTimeout: r.MaxTimeout}
}

// An IncomingRequest is a request in a caller's transaction; see [Service.Join]. It is not safe for concurrent use.
type IncomingRequest struct {
	request      *request.Request
	method, path string
	route        *routeEntry
	pattern      string
	failure      *request.Failure // that the handler had before Finish

	releaseGoroutine func()                                       // may be nil
	endSpan          func(attributes map[string]any, failed bool) // nil once it is called
	succeeded        bool
}

// Finish ends the request's work. If status, an HTTP status, is below 400, the work is prepared or held for the commit.
// Otherwise its writes are undone. If the framework has reported an error, pass 500; if the caller gets a success nevertheless,
// call [IncomingRequest.Withdraw] afterwards. Call Finish only once.
func (in *IncomingRequest) Finish(status int) Answer {
	in.failure = in.request.Failure()
	if in.shouldWork() && in.request.ExpectWork(status) {
		in.warnOfNoWork()
	}

	receipts, err := in.request.Respond(status)
	in.succeeded = err == nil && status < http.StatusBadRequest
	return *newAnswer(status, receipts, err)
}

func (in *IncomingRequest) shouldWork() bool {
	writingMethods := []string{http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete}
	return in.route.Incoming == Require || slices.Contains(writingMethods, in.method)
}

// Matched reports the pattern that the framework's router has matched, so that a warning is logged once for each.
// Call it before Finish.
func (in *IncomingRequest) Matched(pattern string) { in.pattern = pattern }

// warnOfNoWork logs once for each method and pattern. Without a pattern, the route of the configuration counts.
func (in *IncomingRequest) warnOfNoWork() {
	if _, warned := in.route.warned.LoadOrStore(in.method+" "+in.pattern, true); warned {
		return
	}
	log.Printf("concordat: %s %s has succeeded in transaction %s without a wrapped pool or a call. If it has written, that has committed outside the transaction: "+
		"wrap the pool, and pass the request's context to every statement (with gin: c.Request.Context()). This is logged once for each route",
		in.method, in.path, in.request.ID)
}

// Withdraw takes Finish back, for a framework that reveals the handler's error only afterwards. It rolls the work back, so
// the answer of Finish must never be sent. status is that of the response. One below 400 fails the run, because the caller
// could not tell that the work is gone, unless the request had nothing to commit.
func (in *IncomingRequest) Withdraw(status int) Answer {
	if status >= http.StatusBadRequest || in.request.WasReadOnly() {
		return Answer{Status: status, Receipts: in.request.Withdraw(in.failure)}
	}

	failure := cmp.Or(in.failure, request.RollbackOnly("the handler has failed after a write or a callback, but the response reports success; answer an error with a status of 400 or more", nil))
	return *newAnswer(status, in.request.Withdraw(failure), failure)
}

// Close cancels the request's context, and rolls back unless Finish has kept the work. Defer it, so that it follows a panic
// too. It may be called several times.
func (in *IncomingRequest) Close() {
	in.request.Close()

	if in.releaseGoroutine != nil {
		in.releaseGoroutine()
		in.releaseGoroutine = nil
	}
	if in.endSpan != nil {
		in.endSpan(map[string]any{"concordat.id": in.request.ID}, !in.succeeded)
		in.endSpan = nil
	}
}

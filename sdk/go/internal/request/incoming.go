package request

import (
	"cmp"
	"errors"
	"log"
	"log/slog"
	"net/http"
	"slices"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A server adapter receives an Incoming from Service.Join, runs the handler, and calls Finish to obtain the receipts
// for the response. Finish also looks for a common setup mistake. A POST, PUT, PATCH or DELETE, or any request on a
// route that requires a transaction, is expected to write (see shouldWork). If such a request used no wrapped pool and
// made no call, it may have written through an unwrapped pool, outside the transaction.

// HasWrapped records whether this process has wrapped any pool or client.
var HasWrapped atomic.Bool

// An Incoming is a request whose transaction the service has joined. It is not safe for concurrent use. See
// adapter.IncomingRequest for the methods.
type Incoming struct {
	request      *Request
	service      string // the service's name; may be empty
	method, path string
	route        *routeEntry   // the configured route that the request matched
	pattern      string        // the URL pattern that the framework's router matched; may be empty
	failure      *wire.Failure // the run's failure before Finish was called, or nil

	kept     keptCall // set by Finish if the work stays open in a hold
	readOnly bool     // whether the request had nothing to commit; see wasReadOnly

	committedWrite bool // a rollback of the request discards a write that must be reported; see declined.go
	hasLogged      bool // whether logFailure has logged why the run cannot commit

	releaseGoroutine func()                                       // undoes Request.ClaimGoroutine; may be nil
	endSpan          func(attributes map[string]any, failed bool) // ends the trace span; nil afterwards
	succeeded        bool                                         // the result to record in the span
}

// Finish ends the request. If the status is below 400, it prepares the branches, or keeps them open in a hold.
func (in *Incoming) Finish(status int) Answer {
	in.failure = in.request.Failures.Failure()
	if in.shouldWork() && in.expectWork(status) {
		in.warnOfNoWork()
	}
	if in.request.Branches.HasManySubtransactions() && in.isFirstWarning("subtransactions") {
		WarnOfSubtransactions(in.method + " " + in.path)
	}

	receipts, err := in.respond(status)
	in.succeeded = err == nil && status < http.StatusBadRequest
	in.logFailure(err)
	return *newAnswer(status, receipts, err)
}

// logFailure logs once why the run cannot commit, because the remedy usually lies in this service. err is the error that
// replaces the response, or nil. A conflict is routine, and the caller may retry it, so its level is debug.
func (in *Incoming) logFailure(err error) {
	if f := in.request.Failures.Failure(); f != nil {
		err = f
	}
	if err == nil || in.hasLogged {
		return
	}
	in.hasLogged = true

	line := (&wire.Error{ID: in.request.ID}).Because(err)
	if errors.Is(err, wire.ErrConflict) && !errors.Is(err, wire.ErrRollbackOnly) {
		slog.Debug(line.Error())
	} else {
		log.Print(line)
	}
}

// shouldWork reports whether the request's method or route suggests that the handler writes.
func (in *Incoming) shouldWork() bool {
	writingMethods := []string{http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete}
	return in.route.Incoming == Require || slices.Contains(writingMethods, in.method)
}

// expectWork checks a request that is expected to write. It returns true if the handler succeeded without using a
// wrapped pool or making a call. That can be legitimate, for example after a cache hit. If the process has wrapped
// nothing at all, however, it is misconfigured, and expectWork prevents the request from succeeding. Call it before
// respond.
func (in *Incoming) expectWork(status int) (missing bool) {
	r := in.request
	if !wire.Succeeded(status) || wire.Moved(status) {
		return false
	}
	r.scope.Turns.AwaitStatements()

	if r.Branches.hasUsedPool() || r.Effects.Summary().Exposed { // Exposed means that the handler made a call
		return false
	}
	if HasWrapped.Load() {
		return in.failure == nil && r.Remaining() > 0 // otherwise the handler's statements may have been refused
	}
	r.Failures.ForbidSuccess(wire.RollbackOnly("not-wrapped", "this service has not wrapped any pool or client, so the handler's work may have committed outside the "+
		"transaction; use concordat.WrapDB, concordatpgx.Wrap or concordat.Transport", nil))
	return false
}

// Matched records the pattern that the framework's router has matched.
func (in *Incoming) Matched(pattern string) { in.pattern = pattern }

// isFirstWarning reports whether this is the first warning on the topic for the request's method and URL pattern. If
// the framework reported no pattern, requests are grouped by their configured route.
func (in *Incoming) isFirstWarning(topic string) bool {
	_, warned := in.route.warned.LoadOrStore([3]string{topic, in.method, in.pattern}, true)
	return !warned
}

func (in *Incoming) warnOfNoWork() {
	if !in.isFirstWarning("no work") {
		return
	}
	log.Printf("concordat: %s %s succeeded in transaction %s without using a wrapped pool or calling a service. Anything that it wrote was committed outside the "+
		"transaction: wrap the pool, and pass the request's context to every statement (with gin: c.Request.Context()). This is logged once for each route [not-wrapped]",
		in.method, in.path, in.request.ID)
}

// Withdraw rolls back the work that Finish prepared or held. It is needed for frameworks that report a handler's error
// only after Finish has been called. The argument is the HTTP status that the framework is actually going to send.
//
// An error status tells the caller that the work was undone, so the run can continue. A success status would hide the
// rollback, so the whole run fails, unless there was nothing to undo.
func (in *Incoming) Withdraw(status int) Answer {
	if status >= http.StatusBadRequest || in.wasReadOnly() {
		return Answer{Status: status, Receipts: in.withdraw(in.failure)}
	}

	failure := cmp.Or(in.failure, hiddenFailure())
	in.logFailure(failure)
	return *newAnswer(status, in.withdraw(failure), failure)
}

func hiddenFailure() *wire.Failure {
	return wire.RollbackOnly("handler-failed", "the handler failed after a write or a callback, but the response reports success; respond to errors with a status of 400 or more", nil)
}

// Close cancels the request's context, and rolls back any work that Finish has not prepared or left in a hold.
func (in *Incoming) Close() {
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

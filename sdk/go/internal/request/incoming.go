package request

import (
	"cmp"
	"log"
	"net/http"
	"slices"
	"sync/atomic"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// HasWrapped says whether this process has wrapped any pool or client.
var HasWrapped atomic.Bool

// An Incoming is a request that a service has joined, on its way to the response. It is not safe for concurrent use.
// Package concordat documents the methods, as those of IncomingRequest.
type Incoming struct {
	request      *Request
	service      string // its name; may be empty
	method, path string
	route        *routeEntry
	pattern      string
	failure      *wire.Failure // that the handler had before Finish

	kept     keptCall
	readOnly bool // see wasReadOnly

	releaseGoroutine func()                                       // may be nil
	endSpan          func(attributes map[string]any, failed bool) // nil once it is called
	succeeded        bool
}

// Finish ends the request's work, and keeps it for the commit if the status is below 400.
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
	return *newAnswer(status, receipts, err)
}

func (in *Incoming) shouldWork() bool {
	writingMethods := []string{http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete}
	return in.route.Incoming == Require || slices.Contains(writingMethods, in.method)
}

// expectWork is called before respond for a request that should have changed something. It reports whether the request
// succeeds although the library has seen no work of it. That may be correct, as when a cache had the answer.
// But in a process that has wrapped nothing, no work can ever take part, so there it vetoes the request.
func (in *Incoming) expectWork(status int) (missing bool) {
	r := in.request
	if !wire.Succeeded(status) || wire.Moved(status) {
		return false
	}
	r.scope.Turns.AwaitStatements()

	if r.Branches.hasUsedPool() || r.Effects.Summary().Exposed {
		return false
	}
	if HasWrapped.Load() {
		return true
	}
	r.Failures.ForbidSuccess(wire.RollbackOnly("this service has wrapped no pool and no client, so the handler's work may have committed already; "+
		"use concordat.WrapDB, concordatpgx.Wrap or concordat.Transport", nil))
	return false
}

// Matched reports the pattern that the framework's router has matched.
func (in *Incoming) Matched(pattern string) { in.pattern = pattern }

// isFirstWarning is true once for each topic, method and pattern. Without a pattern, the route of the configuration counts.
func (in *Incoming) isFirstWarning(topic string) bool {
	_, warned := in.route.warned.LoadOrStore([3]string{topic, in.method, in.pattern}, true)
	return !warned
}

func (in *Incoming) warnOfNoWork() {
	if !in.isFirstWarning("no work") {
		return
	}
	log.Printf("concordat: %s %s has succeeded in transaction %s without a wrapped pool or a call. If it has written, that has committed outside the transaction: "+
		"wrap the pool, and pass the request's context to every statement (with gin: c.Request.Context()). This is logged once for each route",
		in.method, in.path, in.request.ID)
}

// Withdraw takes Finish back. status is that of the response.
func (in *Incoming) Withdraw(status int) Answer {
	if status >= http.StatusBadRequest || in.wasReadOnly() {
		return Answer{Status: status, Receipts: in.withdraw(in.failure)}
	}

	failure := cmp.Or(in.failure, wire.RollbackOnly("the handler has failed after a write or a callback, but the response reports success; answer an error with a status of 400 or more", nil))
	return *newAnswer(status, in.withdraw(failure), failure)
}

// Close cancels the request's context, and rolls back unless Finish has kept the work.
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

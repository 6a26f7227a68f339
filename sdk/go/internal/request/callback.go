package request

import (
	"context"
	"log"
	"os"
	"runtime/debug"
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file implements AfterCommit and AfterRollback. A caller learns the outcome from the cluster, and runs its
// callbacks directly. A service responds before the outcome is decided and never contacts the cluster, so it polls its
// database in the background until one of its prepared branches has committed or rolled back.

// AfterCommit registers f to run if both the run and any enclosing local transaction commit.
func (es *Effects) AfterCommit(f func()) error { return es.addCallback(f, false) }

// AfterRollback registers f to run if either the run or an enclosing local transaction rolls back.
func (es *Effects) AfterRollback(f func()) error { return es.addCallback(f, true) }

// addCallback registers f and records the current goroutine. If a local transaction later rolls back, Effects.RollBack
// must decide whether f was registered inside it. That is certain only if the same goroutine both began the transaction
// and registered f.
func (es *Effects) addCallback(f func(), onRollback bool) error {
	if es.inService && freezesAfterResponse() {
		return es.failures.FailIfFirst(wire.RollbackOnly("lambda-callback", "a service's callback runs after the response, when AWS Lambda has frozen the process, so it could be lost; "+
			"enqueue a job in the database (see docs/guides/job-queues.md), or register the callback in the caller", nil))
	}
	return es.add(&effect{callback: f, onRollback: onRollback, goroutine: localtx.GoroutineID()}, nil)
}

// freezesAfterResponse reports whether the process runs on AWS Lambda, which freezes all but its managed instances.
func freezesAfterResponse() bool {
	return os.Getenv("AWS_LAMBDA_FUNCTION_NAME") != "" && os.Getenv("AWS_LAMBDA_INITIALIZATION_TYPE") != "lambda-managed-instances"
}

// inheritCallbacks takes over the callbacks that the earlier calls in a hold registered.
func (es *Effects) inheritCallbacks(callbacks []hold.Callback) {
	es.mu.Lock()
	defer es.mu.Unlock()
	es.inherited = callbacks
}

// awaitsOutcome reports whether e is a callback that may still run. An AfterCommit callback can no longer run once its
// local transaction has rolled back.
func (e *effect) awaitsOutcome() bool { return e.callback != nil && (e.onRollback || !e.rolledBack) }

func (es *Effects) hasCallbacks() bool {
	es.mu.Lock()
	defer es.mu.Unlock()
	return len(es.inherited) > 0 || slices.ContainsFunc(es.list, (*effect).awaitsOutcome)
}

// TakeCallbacks removes and returns the request's callbacks. Each runs at most once because it has one owner at a time:
// a request, a hold, or a goroutine that is polling for the outcome.
func (es *Effects) TakeCallbacks() (callbacks []hold.Callback) {
	es.mu.Lock()
	defer es.mu.Unlock()

	callbacks = es.inherited
	es.inherited = nil
	for _, e := range es.list {
		if e.awaitsOutcome() {
			taken := *e
			callbacks = append(callbacks, taken.runIfOutcomeMatches)
			e.callback = nil
		}
	}
	return callbacks
}

// runIfOutcomeMatches calls an AfterCommit callback if its work committed, and an AfterRollback callback if its work
// was undone. Work in a local transaction that rolled back is undone even if the run committed.
func (e *effect) runIfOutcomeMatches(committed bool) {
	if undone := !committed || e.rolledBack; undone == e.onRollback {
		e.callback()
	}
}

// RunCallbacks calls the callbacks in order, passing the outcome to each.
func RunCallbacks(callbacks []hold.Callback, committed bool) {
	for _, callback := range callbacks {
		callback(committed)
	}
}

// LogPanic recovers from a panic in a transaction's callback and logs it. Call it with defer.
func LogPanic(id string) {
	if p := recover(); p != nil {
		log.Printf("concordat: panic in a callback of transaction %s: %v [callback-failed]\n%s", id, p, debug.Stack())
	}
}

// watches is the set of channels that WaitForCallbacks waits on, one per request with pending callbacks. Each channel
// is closed once the request's callbacks have run or been discarded.
var watches sync.Map

// WaitForCallbacks waits for the callbacks that are pending now.
func WaitForCallbacks(ctx context.Context) error {
	for finished := range watches.Range {
		select {
		case <-finished.(chan struct{}):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// inBackground runs a service's callbacks on a goroutine that WaitForCallbacks can wait for.
func inBackground(id string, run func()) {
	finished := make(chan struct{})
	watches.Store(finished, nil)

	go func() {
		defer func() {
			watches.Delete(finished)
			close(finished)
		}()
		defer LogPanic(id) // a panicking callback must not crash the server
		run()
	}()
}

// rolledBack runs the callbacks of work that a service has rolled back itself.
func rolledBack(id string, callbacks []hold.Callback) {
	if len(callbacks) > 0 {
		inBackground(id, func() { RunCallbacks(callbacks, false) })
	}
}

// watch runs a service's callbacks in the background, once the prepared branch b is settled.
func watch(id string, b *localtx.Branch, callbacks []hold.Callback) {
	inBackground(id, func() {
		if committed, known := b.AwaitOutcome(); known {
			RunCallbacks(callbacks, committed)
		} else {
			log.Printf("concordat: transaction %s: the outcome is still unknown, so its callbacks are dropped [callback-failed]", id)
		}
	})
}

package request

import (
	"errors"
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Suppose that a handler begins a local transaction, calls a service that writes, and then rolls back. The rollback
// undoes the handler's own statements, but the service's prepared branch would still commit with the run. The same
// happens if a service succeeds but its response never reaches the application. This file records enough about each
// call, payload and callback to detect such cases before the request prepares.

// Effects records the work of a request that rolling back to a savepoint cannot undo: calls, payloads and callbacks. It
// is safe for concurrent use.
type Effects struct {
	turns    *localtx.Turns
	failures *wire.Failures

	mu        sync.Mutex
	list      []*effect
	inherited []hold.Callback // from the earlier calls of a hold
	sum       Summary
}

// Summary is what a request has done so far.
type Summary struct {
	Receipts []string // the receipts returned by its calls
	Own      []string // the receipts of its own prepared branches
	Payloads []wire.Payload
	Exposed  bool // it made a call or tried to prepare, so a rollback may need the cluster's help

	OnePhase branch.OnePhaseOutcome
}

// An effect is a call, payload or callback. It is guarded by Effects.mu.
type effect struct {
	hasWork    bool // it includes work that commits with the run
	rolledBack bool // an enclosing local transaction or savepoint was rolled back

	result      callResult // set for calls only
	undelivered error      // why the application did not receive the call's response, or nil

	callback   func()
	onRollback bool   // the callback comes from AfterRollback
	goroutine  string // the goroutine that registered the callback
}

func (e *effect) survivesLocalRollback() bool { return e.hasWork && e.rolledBack }

func (e *effect) commitsDespiteError() bool { return e.hasWork && e.undelivered != nil }

// Summary returns what the request has done so far.
func (es *Effects) Summary() Summary {
	es.mu.Lock()
	defer es.mu.Unlock()
	return es.sum
}

// add records an effect if the request still accepts work. If note is not nil, it updates the summary atomically.
//
// A context does not identify the enclosing local transaction, and a transaction may span goroutines. An effect is
// therefore attributed to all open transactions. At worst, this fails a run that could have committed.
func (es *Effects) add(e *effect, note func(*Summary)) error {
	es.turns.AwaitCancelled()
	return es.turns.IfActive(func() error {
		es.mu.Lock()
		defer es.mu.Unlock()

		es.list = append(es.list, e)
		if note != nil {
			note(&es.sum)
		}
		return nil
	})
}

// AddPayload adds a payload to be submitted when the run commits.
func (r *Request) AddPayload(p wire.Payload) error {
	if r.config.inService() {
		return errors.New("concordat: only the caller can add a payload; call AddBranch in the function of Client.Transaction")
	}
	if r.IsSerializable() {
		return r.Failures.Fail(payloadInSerializable())
	}
	return r.Effects.add(&effect{hasWork: true}, func(sum *Summary) { sum.Payloads = append(sum.Payloads, p) })
}

// addOwnBranch records the result of preparing one of the request's branches, or of committing it in one phase.
func (es *Effects) addOwnBranch(b *branch.Branch) {
	es.mu.Lock()
	defer es.mu.Unlock()

	// A failed one-phase commit leaves no branch behind. Set Exposed anyway, so that the caller tells the cluster about
	// the abandoned run. That alerts the leader that this database may be refusing branches (F3).
	es.sum.Exposed = es.sum.Exposed || b.MayBePrepared() || b.HasFailedToCommit()
	es.sum.OnePhase = b.OnePhaseOutcome()
	if receipt, ok := b.Receipt(); ok {
		es.sum.Own = append(es.sum.Own, receipt)
	}
}

// addResult records the result of the call e.
func (es *Effects) addResult(e *effect, result callResult) {
	es.mu.Lock()
	defer es.mu.Unlock()

	e.result = result
	e.hasWork = len(result.receipts) > 0 || len(result.tickets) > 0 && !result.readOnly
	es.sum.Receipts = wire.Union(es.sum.Receipts, result.receipts)
}

// Count implements localtx.Effects.
func (es *Effects) Count() int {
	es.mu.Lock()
	defer es.mu.Unlock()
	return len(es.list)
}

// RollBack implements localtx.Effects.
func (es *Effects) RollBack(from int, goroutine string) {
	es.mu.Lock()
	defer es.mu.Unlock()

	for _, e := range es.list[from:] {
		// We cannot tell whether another goroutine's callback belongs to this transaction, so it is unsafe either to
		// run it or to discard it.
		if e.callback != nil && !e.rolledBack && e.goroutine != goroutine {
			es.failures.ForbidSuccess(localtx.Overlap("one was rolled back after another goroutine had called AfterCommit or AfterRollback"))
		}
		e.rolledBack = true
	}
}

// failRedirects discards the work of the earlier requests in a redirect chain when the final request fails. The
// application sees a single failed call, so none of it may commit. headers contains the redirects' receipts headers.
// The result reports whether there was any such work.
func (es *Effects) failRedirects(headers []string) (hadWork bool) {
	es.mu.Lock()
	defer es.mu.Unlock()

	for _, e := range es.list {
		if !e.hasWork || e.result.header == "" || !slices.Contains(headers, e.result.header) {
			continue
		}

		hadWork = true
		e.hasWork = len(e.result.tickets) > 0
		es.sum.Receipts = slices.DeleteFunc(slices.Clone(es.sum.Receipts), func(receipt string) bool { return slices.Contains(e.result.receipts, receipt) })
		if e.hasWork { // held work cannot be discarded, since other calls may already depend on it
			es.failures.ForbidSuccess(wire.RollbackOnly("a call has written and then failed after a redirect, and its writes would commit; "+
				"return the error, or do not follow the redirect", nil))
		}
	}
	return hadWork
}

// setUndelivered records why the application did not receive the responses with these headers. A nil cause clears it.
func (es *Effects) setUndelivered(headers []string, cause error) {
	es.mu.Lock()
	defer es.mu.Unlock()

	for _, e := range es.list {
		if e.result.header != "" && slices.Contains(headers, e.result.header) {
			e.undelivered = cause
		}
	}
}

// forgetCalls discards the calls of a failed request, so that none of them commits.
func (es *Effects) forgetCalls() {
	es.mu.Lock()
	defer es.mu.Unlock()
	es.list = nil
	es.sum.Receipts = nil
}

func (es *Effects) any(matches func(*effect) bool) bool {
	es.mu.Lock()
	defer es.mu.Unlock()
	return slices.ContainsFunc(es.list, matches)
}

func (es *Effects) callsHaveWritten() bool {
	return es.any(func(e *effect) bool { return e.hasWork })
}

// unnoticedCall returns the error of a call that appeared to fail although its writes would commit, or nil.
func (es *Effects) unnoticedCall() error {
	es.mu.Lock()
	defer es.mu.Unlock()

	if i := slices.IndexFunc(es.list, (*effect).commitsDespiteError); i >= 0 {
		return es.list[i].undelivered
	}
	return nil
}

package request

import (
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// An effect is something that a request does outside its own database transactions: it calls a service, adds a payload,
// or registers an AfterCommit or AfterRollback callback. The library records each effect, because in two situations a
// commit would include work that the application believes to be undone:
//
//   - A handler begins a local transaction, calls a service that writes, and then rolls back. The rollback undoes the
//     handler's own statements, but not the service's prepared branch.
//   - A service succeeds and the library accepts its receipts, but the response body is cut off. The application sees
//     an error and may repeat the call, although the first call's work is going to commit.
//
// Before the request prepares, Request.check looks for both situations and fails the run if it finds one.

// Effects records the work of a request that rolling back to a savepoint cannot undo: calls, payloads and callbacks. It
// is safe for concurrent use.
type Effects struct {
	turns     *localtx.Turns // knows whether the request still accepts work
	failures  *wire.Failures // records why the request cannot commit
	inService bool           // the request is a service's handler, not the caller's function

	mu        sync.Mutex
	list      []*effect       // in the order in which they were added
	inherited []hold.Callback // the callbacks of earlier calls, if this request is the one that prepares their hold
	sum       Summary
}

// Summary lists the work that a request contributes to the commit.
type Summary struct {
	Receipts []string       // the receipts of the branches that agents settle, such as those of the called services
	Own      []string       // the receipts of the request's own prepared branches, if it can settle them
	Payloads []wire.Payload // the payloads added with AddBranch

	// Exposed means that the request has called a service or sent a prepare, so the run may have branches that this
	// process cannot roll back. If the caller abandons the run, it must tell the cluster, so that the agents roll back
	// those branches without waiting for the run to time out.
	Exposed bool

	// OnePhase is the outcome of a one-phase commit, or the zero value if none was attempted.
	OnePhase branch.OnePhaseOutcome
}

// An effect is a call, payload or callback. It is guarded by Effects.mu.
type effect struct {
	hasWork    bool // the effect is a payload, or a call that left work to commit in a service
	rolledBack bool // an enclosing local transaction or savepoint was rolled back

	result      callResult // the receipts and other contents of a call's response header
	undelivered error      // why the application did not receive the call's response, or nil

	callback   func() // nil for a call or payload
	onRollback bool   // the callback was registered with AfterRollback
	goroutine  string // the goroutine that registered the callback
}

// survivesLocalRollback reports whether the effect's work would commit although the application rolled back the local
// transaction around it.
func (e *effect) survivesLocalRollback() bool { return e.hasWork && e.rolledBack }

// commitsDespiteError reports whether a call's work would commit although the application saw the call fail.
func (e *effect) commitsDespiteError() bool { return e.hasWork && e.undelivered != nil }

// Summary returns what the request has done so far.
func (es *Effects) Summary() Summary {
	es.mu.Lock()
	defer es.mu.Unlock()
	return es.sum
}

// add records an effect, or returns an error if the request has failed or ended. If note is not nil, it is called under
// the same lock to update the summary.
//
// The library cannot tell which local transaction an effect belongs to, because a context does not identify one and a
// transaction may span goroutines. The effect is therefore attributed to every local transaction that is open. At
// worst, this fails a run that could have committed.
func (es *Effects) add(e *effect, note func(*Summary)) error {
	// database/sql rolls back a cancelled transaction in the background. Wait for such rollbacks, so that the effect is
	// not attributed to a transaction that the application already considers finished.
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
	if r.config.isHandler() {
		return r.Failures.Survey.Refuse(wire.Errorf("wrong-context", "concordat: only the caller can add a payload; call AddBranch in the function passed to Client.Transaction"))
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

	// A one-phase commit may fail because the database restarted or failed over. The database then refuses all branches
	// until the leader has checked it for lost commits. Set Exposed after a failed commit, even though there is nothing
	// to roll back. This makes the caller notify the cluster, which prompts the leader to run its check.
	es.sum.Exposed = es.sum.Exposed || b.HasTriedToPrepare() || b.HasFailedToCommit()
	es.sum.OnePhase = b.OnePhaseOutcome()
	switch receipt, ok := b.Receipt(); {
	case ok && b.MaySettle():
		es.sum.Own = append(es.sum.Own, receipt)
	case ok:
		es.sum.Receipts = append(es.sum.Receipts, receipt)
	}
}

// addResult records the result of the call e.
func (es *Effects) addResult(e *effect, result callResult) {
	es.mu.Lock()
	defer es.mu.Unlock()

	e.result = result

	// A service that keeps its branch open in a hold returns a ticket (a token that identifies the hold) instead of a
	// receipt. Such a call has work to commit too, unless the service marked it as read-only.
	e.hasWork = len(result.receipts) > 0 || len(result.tickets) > 0 && !result.readOnly
	es.sum.Receipts = wire.Union(es.sum.Receipts, result.receipts)
}

// Count returns the number of effects so far. A local transaction or savepoint saves this number when it begins, and
// passes it to RollBack if it is rolled back.
func (es *Effects) Count() int {
	es.mu.Lock()
	defer es.mu.Unlock()
	return len(es.list)
}

// RollBack marks the effects from the given index onward as belonging to a local transaction that has rolled back.
// goroutine identifies the goroutine that began that transaction.
func (es *Effects) RollBack(from int, goroutine string) {
	es.mu.Lock()
	defer es.mu.Unlock()

	for _, e := range es.list[from:] {
		// A callback registered by another goroutine may belong to this transaction or to unrelated concurrent work.
		// Suppose that it sends a notification. Running it could announce a change that was undone, and discarding it
		// could leave a committed change unannounced. Neither is safe, so the request must not succeed.
		if e.callback != nil && !e.rolledBack && e.goroutine != goroutine {
			es.failures.ForbidSuccess(localtx.Overlap("one was rolled back after another goroutine had called AfterCommit or AfterRollback"))
		}
		e.rolledBack = true
	}
}

// failRedirects discards the work of a redirect chain whose final request has failed, and reports whether there was
// any. headers contains the Concordat-Receipts header of each redirect response.
//
// For example, POST /orders creates an order and redirects to GET /orders/7, which fails. The application sees a single
// failed call, so the order must not commit.
func (es *Effects) failRedirects(headers []string) (hadWork bool) {
	es.mu.Lock()
	defer es.mu.Unlock()

	for _, e := range es.list {
		if !e.hasWork || e.result.header == "" || !slices.Contains(headers, e.result.header) {
			continue
		}

		// A prepared branch is discarded by forgetting its receipt: the cluster commits only the receipts that the
		// caller submits, and the agent rolls back any other branch.
		hadWork = true
		e.hasWork = len(e.result.tickets) > 0
		es.sum.Receipts = slices.DeleteFunc(slices.Clone(es.sum.Receipts), func(receipt string) bool { return slices.Contains(e.result.receipts, receipt) })

		// Work in a hold shares its database transaction with other calls, which may already depend on it. It cannot be
		// discarded separately, so the request must not succeed.
		if e.hasWork {
			es.failures.ForbidSuccess(wire.RollbackOnly("failed-call-wrote", "a call wrote data and then failed after a redirect, but its writes would commit; "+
				"return the error, or do not follow the redirect", nil))
		}
	}
	return hadWork
}

// setUndelivered marks responses as undelivered, meaning that the application received an error instead. The responses
// are identified by their Concordat-Receipts headers, and cause is the error. A nil cause clears the mark.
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

// callsHaveWritten reports whether any call or payload has left work that would commit with the run.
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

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

// Effects is the work of a request that the rollback to a savepoint does not undo. It is safe for concurrent use.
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
	Receipts []string // of its calls
	Own      []string // of its prepared branches
	Payloads []wire.Payload
	Exposed  bool // it has made a call or tried to prepare, so the run may have prepared branches

	OnePhase branch.OnePhaseOutcome
}

// An effect is a call, a payload or a callback. The mutex of Effects guards it.
type effect struct {
	hasBranches bool // the run would commit something for it
	rolledBack  bool // a local transaction or savepoint around it was rolled back

	result      callResult // of a call
	undelivered error      // why the application has not got the response of that call, or nil

	callback   func()
	onRollback bool   // the callback comes from AfterRollback
	goroutine  string // that has added the callback
}

func (e *effect) wouldCommitAlone() bool { return e.hasBranches && e.rolledBack }

func (e *effect) wouldCommitUnnoticed() bool { return e.hasBranches && e.undelivered != nil }

// Summary returns what the request has done so far.
func (es *Effects) Summary() Summary {
	es.mu.Lock()
	defer es.mu.Unlock()
	return es.sum
}

// add records an effect, unless the request accepts no more work. note, unless it is nil, updates the summary at the same time.
//
// A context does not say which local transaction its code belongs to, and a transaction may span goroutines. So an effect
// counts as inside all that are open, which at worst fails a run that could have committed.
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

// AddPayload adds a branch to the Submit.
func (r *Request) AddPayload(p wire.Payload) error {
	if r.config.inService() {
		return errors.New("concordat: only the caller can add a payload; call AddBranch in the function of Client.Transaction")
	}
	if r.IsSerializable() {
		return r.Failures.Fail(payloadInSerializable())
	}
	return r.Effects.add(&effect{hasBranches: true}, func(sum *Summary) { sum.Payloads = append(sum.Payloads, p) })
}

// addOwn records what has become of a branch that the request has tried to prepare, or to commit in one phase.
func (es *Effects) addOwn(b *branch.Branch) {
	es.mu.Lock()
	defer es.mu.Unlock()

	// A failed commit leaves no branch. But its Release tells the leader that this database may refuse branches (F3).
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
	e.hasBranches = len(result.receipts) > 0 || len(result.tickets) > 0 && !result.readOnly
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
		// Another goroutine's callback may or may not belong to the transaction. Neither dropping nor running it is surely right.
		if e.callback != nil && !e.rolledBack && e.goroutine != goroutine {
			es.failures.ForbidSuccess(localtx.Overlap("one was rolled back after another goroutine had called AfterCommit or AfterRollback"))
		}
		e.rolledBack = true
	}
}

// failRedirects is called when a request that follows redirects has failed. The application sees one failed call, so the
// work of the earlier requests must not commit. headers has their receipts headers. It reports whether they had any.
func (es *Effects) failRedirects(headers []string) (hadWork bool) {
	es.mu.Lock()
	defer es.mu.Unlock()

	for _, e := range es.list {
		if !e.hasBranches || e.result.header == "" || !slices.Contains(headers, e.result.header) {
			continue
		}

		hadWork, e.hasBranches = true, len(e.result.tickets) > 0
		es.sum.Receipts = slices.DeleteFunc(slices.Clone(es.sum.Receipts), func(receipt string) bool { return slices.Contains(e.result.receipts, receipt) })
		if e.hasBranches { // other calls may have built on these tickets already
			es.failures.ForbidSuccess(wire.RollbackOnly("a call has written and then failed after a redirect, and its writes would commit; "+
				"return the error, or do not follow the redirect", nil))
		}
	}
	return hadWork
}

// setUndelivered records why the application has not got the responses with these receipts headers. nil takes that back.
func (es *Effects) setUndelivered(headers []string, cause error) {
	es.mu.Lock()
	defer es.mu.Unlock()

	for _, e := range es.list {
		if e.result.header != "" && slices.Contains(headers, e.result.header) {
			e.undelivered = cause
		}
	}
}

// forgetCalls is for a failed request, none of whose calls may commit.
func (es *Effects) forgetCalls() {
	es.mu.Lock()
	defer es.mu.Unlock()
	es.list, es.sum.Receipts = nil, nil
}

func (es *Effects) any(matches func(*effect) bool) bool {
	es.mu.Lock()
	defer es.mu.Unlock()
	return slices.ContainsFunc(es.list, matches)
}

func (es *Effects) callsHaveWritten() bool {
	return es.any(func(e *effect) bool { return e.hasBranches })
}

// unnoticedCall returns the error that the application has got for a call whose writes would commit, or nil.
func (es *Effects) unnoticedCall() error {
	es.mu.Lock()
	defer es.mu.Unlock()

	if i := slices.IndexFunc(es.list, (*effect).wouldCommitUnnoticed); i >= 0 {
		return es.list[i].undelivered
	}
	return nil
}

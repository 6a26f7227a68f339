package transactions

import (
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/node/internal/twophase"
)

// This file only proposes a decision to the log, and reports the result. The driver has made that decision from the votes:
// see node/internal/twophase/step.go.

// decide proposes the driver's decision.
func (t *transaction) decide() {
	t.cancelCalls()              // outstanding votes no longer count
	if t.shared.results == nil { // this is its first Decide
		t.phaseEnded("prepare")
	}

	// The log omits large results, so the waiting callers get them from memory.
	results := make([][]byte, len(t.participants))
	for i := range results {
		results[i] = t.shared.driver.Branch(i).Answer.Result
	}
	t.shared.mu.Lock()
	t.shared.results = results
	t.shared.mu.Unlock()

	// No participant or caller learns the decision until it is applied. Before that, the next leader could lack it, and
	// decide otherwise.
	t.handler.proposing = true
	t.handler.decideSpan = t.span.Child("decision", t.id)
	t.propose(twophase.DecideCommand(t.shared.driver), 0, t.applied)
}

// propose logs a Begin or a Decide. If that decides COMMIT, it first waits for the end of a pause (S2 of
// docs/design/pause.md). It does not block.
func (t *transaction) propose(c *fsmpb.Command, delay time.Duration, done func(fsm.Result, error)) {
	if commits := c.GetDecide().GetCommit() || fsm.OnlyApplications(c.GetBegin()); commits {
		t.runner.Pauses.ProposeCommit(t, c, delay, done)
	} else {
		t.runner.State.Replica.ProposeThen(c, delay, done)
	}
}

// applied is called with the result of a Decide, Restart or Finish.
func (t *transaction) applied(r fsm.Result, err error) {
	t.postUrgent(func(now time.Duration) []twophase.Effect {
		t.handler.proposing = false
		if err == nil && r.Txn == nil {
			err = r.Rejection
		}
		t.handler.decideSpan.End(err)
		t.handler.decideSpan = tracing.Span{}

		if err != nil {
			if t.runner.State.Ctx.Err() == nil {
				t.runner.Log.Warn("command was not applied; retrying", "txn", t.id, "error", err)
			}
			return t.shared.driver.OnNotApplied(now)
		}

		if old := t.shared.driver.Record().Attempt; r.Txn.Attempt != old { // restarted; the old attempt needs no acknowledgements
			t.runner.Metrics.Restarts.Inc()
			t.runner.State.Attempts.Abandon(old)
			t.handler.nextAttempt = fsm.Attempt{}
		}
		t.shared.rec = r.Txn
		return t.shared.driver.OnApplied(now, r.Txn)
	})
}

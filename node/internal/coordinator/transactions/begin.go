package transactions

import (
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/twophase"
)

// begin proposes the Begin and sends the Prepares without waiting for it to be logged (P2). A Begin with only
// application branches is also the decision (A2), so the driver starts from its result.
func (t *transaction) begin(s submission) {
	req := s.req
	digests := s.digests
	attempt := t.runner.State.Attempts.Allocate()
	begin := twophase.BeginCommand(req, attempt, t.digest, digests)
	begin.Submitter = t.submitter
	begin.Name = t.report.GetName()
	for i, a := range s.receipts {
		begin.Branches[len(req.GetBranches())+i].Epoch = a.Epoch
	}

	decides := fsm.OnlyApplications(begin)
	delay := shareDelay
	if decides {
		t.handler.decideSpan = t.span.Child("decision", t.id)
		delay = 0 // no Decide follows that could share the entry
	}
	t.propose(&fsmpb.Command{Kind: &fsmpb.Command_Begin{Begin: begin}}, delay, func(r fsm.Result, err error) {
		t.postUrgent(func(now time.Duration) []twophase.Effect { return t.onBegin(now, attempt, r, err) })
	})

	// Preparing early is safe: an attempt whose Begin is never logged cannot commit, and a participant that asks about
	// it is told to roll back.
	if !decides {
		t.start(twophase.Provisional(req, attempt, t.digest, digests))
	}
}

// start creates the driver unless it exists.
func (t *transaction) start(rec *fsm.Txn) {
	t.postUrgent(func(now time.Duration) []twophase.Effect { return t.newDriver(now, rec) })
}

// newDriver creates the driver and returns its first effects. It does nothing if the driver exists.
func (t *transaction) newDriver(now time.Duration, rec *fsm.Txn) (effects []twophase.Effect) {
	if t.shared.driver == nil {
		t.shared.driver, effects = twophase.New(&t.runner.driver, rec, now)
	}
	return effects
}

// onBegin handles the result of the Begin.
func (t *transaction) onBegin(now time.Duration, attempt fsm.Attempt, r fsm.Result, err error) []twophase.Effect {
	if t.shared.driver == nil {
		t.handler.decideSpan.End(err)
		t.handler.decideSpan = tracing.Span{}
	}

	switch {
	case err != nil:
		// If the Begin may still be applied, the attempt stays open until the leadership ends. Otherwise a participant
		// could be told to roll back a branch that the next leader commits.
		if cluster.NotApplied(err) {
			if t.shared.driver != nil { // Prepares were sent, so the attempt's number must not be reused
				t.runner.State.Attempts.Abandon(attempt)
			} else { // the proposer rejected the Begin before the driver started
				t.runner.State.Attempts.Reclaim(attempt)
			}
		}
		t.fail(replicated.ProposeError(err, t.id))

	case r.Rejection != nil:
		t.runner.State.Attempts.Abandon(attempt)
		if r.Txn == nil || !r.Txn.State.Finished() {
			t.fail(replicated.RejectionError(r.Rejection, t.id))
			break
		}
		// A client aborted this id before the Begin was logged. Only that creates a record without a Begin (P10).
		t.shared.rec = r.Txn
		closeOnce(t.decided)
		closeOnce(t.completed)

	default:
		t.runner.Metrics.Phases.WithLabelValues("begin").Observe(t.age().Seconds())
		t.shared.rec = r.Txn
		switch {
		case r.Txn.State.Decided():
			return append([]twophase.Effect{{Op: twophase.Decided}}, t.newDriver(now, r.Txn)...)
		case t.shared.driver == nil:
			t.handler.phaseStart = t.age()
			return t.newDriver(now, r.Txn)
		case t.handler.proposing: // a later proposal is in flight and will deliver a newer record
			return nil
		}
		return t.shared.driver.OnApplied(now, r.Txn)
	}

	t.handler.beginFailed = true
	return nil
}

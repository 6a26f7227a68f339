package twophase

import (
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// reasonTimeout is the abort reason for an exhausted prepare budget.
const reasonTimeout = fsm.ReasonCode(pb.Reason_TIMEOUT)

// step returns the effects that are due. It runs after every event and dispatches on the replicated record, so a
// new leader can resume from any state.
func (d *Driver) step(now time.Duration) []Effect {
	switch d.rec.State {
	case fsm.Preparing:
		return d.prepare(now)
	case fsm.Committing, fsm.Aborting:
		return d.complete(now)
	case fsm.Committed, fsm.Aborted:
		return d.notifyCompleted()
	}
	return nil
}

// prepare is phase 1: it collects the votes, then proposes the decision or a restart.
func (d *Driver) prepare(now time.Duration) []Effect {
	d.updateReach()
	if d.decision == nil {
		d.decision = d.decide(now)
	}
	if d.decision != nil {
		return d.propose(now, Decide)
	}
	if d.conflicts.restarting {
		return d.propose(now, Restart)
	}
	return d.dueCalls(now)
}

// decide returns COMMIT when every branch has voted yes, ABORT at the deadline, and nil otherwise.
func (d *Driver) decide(now time.Duration) *Decision {
	missing := -1
	for i := range d.branches {
		if !d.branches[i].Answer.Vote.Yes() && !d.waitsForAnother(i) {
			missing = i
			break
		}
	}
	switch {
	case missing < 0:
		return &Decision{Commit: true}
	case now >= d.deadline && d.conflicts.last != nil:
		return &Decision{Reason: d.conflictReason()}
	case now >= d.deadline:
		text := fmt.Sprintf("no vote within the prepare budget of %s", d.rec.Timeout())
		if err := d.branches[missing].Err; err != nil {
			text += ": " + rpc.FromError(err).Message
		}
		return &Decision{Reason: &fsm.Reason{Code: reasonTimeout, Participant: d.rec.Branches[missing].Participant, Message: text}}
	}
	return nil
}

// complete is phase 2: it delivers the decision and proposes Finish after the last acknowledgement.
func (d *Driver) complete(now time.Duration) []Effect {
	effects := d.dueCalls(now)
	for i := range d.branches {
		if d.awaitsAck(i) {
			return effects
		}
	}
	effects = append(effects, d.notifyCompleted()...)
	return append(effects, d.propose(now, Finish)...)
}

func (d *Driver) notifyCompleted() []Effect {
	if d.done {
		return nil
	}
	d.done = true
	return []Effect{{Op: Completed}}
}

// propose emits a proposal, unless one is in flight or its backoff has not ended.
func (d *Driver) propose(now time.Duration, op Op) []Effect {
	if d.proposed || now < d.retryAt {
		return nil
	}
	d.proposed = true
	d.retryAt = 0
	return []Effect{{Op: op}}
}

// dueCalls emits the calls that are needed and are neither in flight nor backing off.
func (d *Driver) dueCalls(now time.Duration) []Effect {
	var effects []Effect
	for i := range d.branches {
		b := &d.branches[i]
		op := d.nextCall(i)
		if op == 0 || b.inFlight || now < b.RetryAt {
			continue
		}
		b.inFlight = true
		b.RetryAt = 0
		b.Calls++
		effects = append(effects, Effect{Op: op, Branch: i, Budget: d.deadline - now})
	}
	return effects
}

// nextCall returns the call that branch i needs, or 0 if it needs none.
func (d *Driver) nextCall(i int) Op {
	switch {
	case d.rec.State == fsm.Preparing && d.decision == nil && !d.conflicts.restarting && d.branches[i].Answer.Vote == fsm.VoteNone:
		if d.waitsForAnother(i) {
			return 0
		}
		return Prepare
	case !d.awaitsAck(i):
		return 0
	case d.rec.State == fsm.Committing:
		return Commit
	}
	return Rollback
}

// awaitsAck reports whether branch i has yet to acknowledge the decision.
func (d *Driver) awaitsAck(i int) bool {
	return d.rec.Owes(i) && d.branches[i].Settled == fsm.Unsettled && !d.rec.State.Finished()
}

// backoff returns the delay after the given number of failures. It doubles from RetryMin to RetryMax. A backoff library
// would keep state for each branch, and draw a jitter that tests cannot set.
func (d *Driver) backoff(failed uint32) time.Duration {
	delay := d.cfg.RetryMax
	if doublings := failed - 1; d.cfg.RetryMin <= delay>>doublings { // so the shift cannot overflow
		delay = d.cfg.RetryMin << doublings
	}
	return d.cfg.Jitter(delay)
}

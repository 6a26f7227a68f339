package transactions

import (
	"time"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/node/internal/coordinator/reports"
	"github.com/concordat-tx/concordat/node/internal/twophase"
)

// This file measures what a transaction waits for, so that a slow one can be explained. No decision depends on it.

// delays is a part of handlerState. Its times, like those of voteTimer, are ages of the transaction.
type delays struct {
	restarts     uint32
	isRestarting bool          // the next attempt has not sent a Prepare yet
	attemptBegan time.Duration // of the latest attempt after a restart
	lastToApply  string        // the participant whose acknowledgement completed the delivery
}

// voteTimer measures the time from the first Prepare of an attempt to the branch's vote.
type voteTimer struct {
	isRunning       bool
	startedAt, took time.Duration
}

func (v *voteTimer) stop(age time.Duration) {
	if v.isRunning {
		v.isRunning, v.took = false, age-v.startedAt
	}
}

// notePrepare is called before each Prepare to branch i.
func (t *transaction) notePrepare(i int) {
	if d := &t.handler.delays; d.isRestarting {
		d.isRestarting, d.attemptBegan = false, t.age()
	}
	if v := &t.handler.branches[i].vote; !v.isRunning {
		v.isRunning, v.startedAt = true, t.age()
	}
}

// noteRestart is called when an attempt has ended in a conflict. It may be called again for the same attempt.
func (t *transaction) noteRestart() {
	if d := &t.handler.delays; !d.isRestarting {
		d.isRestarting = true
		d.restarts++
	}
	for i := range t.handler.branches {
		t.handler.branches[i].vote = voteTimer{}
	}
}

// voting describes the time until the decision, which has just been applied.
func (t *transaction) voting() reports.Voting {
	d := t.handler.delays
	v := reports.Voting{Restarts: d.restarts, Conflicts: ending.Delay{Took: d.attemptBegan, Participant: t.handler.blockedAt}}

	reason := t.shared.driver.Record().Reason
	if endedInConflict := reason != nil && reason.Code == twophase.ReasonConflict && t.handler.blockedAt != ""; endedInConflict || d.isRestarting {
		v.Conflicts.Took = t.age()
		return v
	}

	for i, b := range t.handler.branches {
		if b.vote.took > v.SlowestVote.Took {
			v.SlowestVote = ending.Delay{Took: b.vote.took, Participant: t.participants[i].Name}
		}
	}
	return v
}

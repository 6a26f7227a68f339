package twophase

import (
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// ReasonConflict is the abort reason for a lock that another transaction holds.
const ReasonConflict = fsm.ReasonCode(pb.Reason_CONFLICT)

const (
	// A restarted transaction waits before it prepares again: up to
	// conflictPauseMin after the first conflict, doubling up to conflictPauseMax.
	conflictPauseMin = 5 * time.Millisecond
	conflictPauseMax = 320 * time.Millisecond
)

// conflicts tracks the lock conflicts of one transaction (P12).
type conflicts struct {
	count      int
	last       *fsm.Reason
	until      time.Duration // after this time a conflict aborts the transaction
	pause      time.Duration // delay before the next Prepare; if 0, exponential backoff
	restarting bool          // a Restart is due or in flight
}

// RetryConflicts makes conflicts restart the transaction until the given time, and resets PauseAfterRestart. By
// default conflicts are retried until the first prepare budget ends.
func (d *Driver) RetryConflicts(until time.Duration) {
	d.conflicts.until = until
	d.conflicts.pause = 0
}

// PauseAfterRestart replaces the backoff after the pending restart. OnUnblocked ends the pause early.
func (d *Driver) PauseAfterRestart(pause time.Duration) { d.conflicts.pause = pause }

// onConflict handles an ABORTED(CONFLICT) vote: it restarts the transaction, or aborts it if time is up.
func (d *Driver) onConflict(now time.Duration, reason *fsm.Reason) {
	d.conflicts.count++
	d.conflicts.last = reason
	if now < d.conflicts.until {
		d.conflicts.restarting = true
		return
	}
	d.decision = &Decision{Reason: d.conflictReason()}
}

// conflictReason returns the abort reason of a transaction that timed out after conflicts.
func (d *Driver) conflictReason() *fsm.Reason {
	r := *d.conflicts.last
	r.Message = fmt.Sprintf("timed out after %d conflicts; the last: %s", d.conflicts.count, r.Message)
	return &r
}

// onRestarted resets the driver for the new attempt. It rolls the old attempt back at branches that may have
// prepared it, to release their locks during the pause. A lost Rollback is harmless: the next Prepare supersedes
// the branch, or the participant's inquiry returns ABORT.
func (d *Driver) onRestarted(now time.Duration, old *fsm.Txn) (effects []Effect) {
	pause := d.conflicts.pause
	if pause == 0 {
		pause = d.cfg.Jitter(min(conflictPauseMin<<min(d.conflicts.count-1, 10), conflictPauseMax))
	}
	for i := range d.branches {
		if old.Branches[i].Application { // it belongs to the run, not to an attempt (A2)
			continue
		}
		b := &d.branches[i]
		if b.Answer.Vote == fsm.VotePrepared || b.Answer.Vote == fsm.VoteNone && b.Calls > 0 {
			effects = append(effects, Effect{Op: Release, Branch: i, Record: old})
		}
		*b = Branch{RetryAt: now + pause}
	}
	d.conflicts.restarting = false
	d.inOrder = d.cfg.InOrder(d.rec)
	d.deadline = min(now+pause+d.rec.Timeout(), max(d.conflicts.until, now))
	return effects
}

// OnUnblocked ends the pause of a restarted transaction.
func (d *Driver) OnUnblocked(now time.Duration) []Effect {
	for i := range d.branches {
		d.branches[i].RetryAt = min(d.branches[i].RetryAt, now)
	}
	return d.step(now)
}

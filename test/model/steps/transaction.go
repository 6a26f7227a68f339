package steps

import (
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/twophase"
)

// transaction models the coordinator's transaction, which executes the effects of a driver. It defers all events
// while one of its proposals is in flight.
type transaction struct {
	l      *leadership
	id     string
	digest fsm.Digest
	rec    *fsm.Txn // last applied record; nil before Begin is applied
	driver *twophase.Driver

	next      fsm.Attempt // attempt of the proposed Restart, or zero
	effects   []twophase.Effect
	busy      bool                       // a proposal is in flight
	inbox     []func() []twophase.Effect // deferred events
	calls     []*call                    // in flight, by branch
	wakeAt    time.Duration              // simulator time of the scheduled timer
	waiters   []waiter
	err       failure
	decided   bool
	completed bool
	gone      bool
}

// waiter is a client call that waits for the outcome.
type waiter struct {
	r        *request
	attached bool
}

func (l *leadership) newTransaction(id string, digest fsm.Digest) *transaction {
	tx := &transaction{l: l, id: id, digest: digest}
	l.transactions[id] = tx
	l.order = append(l.order, tx)
	return tx
}

// remove removes the transaction from the leadership.
func (tx *transaction) remove() {
	tx.gone = true
	if !tx.next.IsZero() {
		tx.l.attempts.Abandon(tx.next)
	}
	if tx.l.transactions[tx.id] == tx {
		delete(tx.l.transactions, tx.id)
	}
	tx.l.order = slices.DeleteFunc(tx.l.order, func(o *transaction) bool { return o == tx })
}

// begin proposes the Begin and immediately starts the driver on the pending record (P2).
func (tx *transaction) begin(attempt fsm.Attempt, c *fsmpb.Begin, pending *fsm.Txn) {
	l := tx.l
	l.propose(&fsmpb.Command{Kind: &fsmpb.Command_Begin{Begin: c}}, func(r fsm.Result, result proposalResult) {
		switch {
		case tx.gone:
		case result == notApplied:
			if l.sim.hasBug(AttemptTwice) {
				l.attempts.Reclaim(attempt)
			} else { // a participant may hold it
				l.attempts.Abandon(attempt)
			}
			tx.fail(errNotLeader)
			tx.remove()
		case result == unknown:
			tx.fail(errLost) // it may yet be applied: the attempt stays open
			tx.remove()
		case r.Rejection != nil && r.Txn != nil && r.Txn.State.Finished():
			l.attempts.Abandon(attempt) // a Refuse was logged first
			tx.rec = r.Txn
			tx.markDecided()
			tx.markCompleted()
			tx.remove()
		case r.Rejection != nil:
			l.attempts.Abandon(attempt)
			tx.fail(rejected(r.Rejection))
			tx.remove()
		default:
			tx.rec = r.Txn
			tx.post(func() []twophase.Effect {
				if tx.driver.Record().State != fsm.Preparing {
					return nil // its Decide has been applied too
				}
				return tx.driver.OnApplied(l.now(), r.Txn)
			})
		}
	})
	tx.run(pending)
}

func (tx *transaction) run(rec *fsm.Txn) {
	tx.calls = make([]*call, len(rec.Branches))
	var effects []twophase.Effect
	tx.driver, effects = twophase.New(&tx.l.config, rec, tx.l.now())
	tx.execute(effects)
}

// post delivers an event, or defers it while the transaction is busy.
func (tx *transaction) post(ev func() []twophase.Effect) {
	switch {
	case tx.gone || tx.l.ended:
	case tx.busy || tx.driver == nil:
		tx.inbox = append(tx.inbox, ev)
	default:
		tx.execute(ev())
	}
}

// execute runs effects and deferred events until a proposal is in flight or none is left.
func (tx *transaction) execute(effects []twophase.Effect) {
	tx.effects = append(tx.effects, effects...)
	for !tx.busy && !tx.gone {
		switch {
		case len(tx.effects) > 0:
			e := tx.effects[0]
			tx.effects = tx.effects[1:]
			tx.do(e)
		case tx.driver.Finished():
			tx.remove()
		case len(tx.inbox) > 0:
			ev := tx.inbox[0]
			tx.inbox = tx.inbox[1:]
			tx.effects = append(tx.effects, ev()...)
		default:
			tx.scheduleTimer()
			return
		}
	}
}

func (tx *transaction) scheduleTimer() {
	next := tx.driver.Next()
	if next == 0 {
		return
	}
	d := max(next-tx.l.now(), 0)
	at := tx.l.sim.now + d
	if tx.wakeAt > tx.l.sim.now && tx.wakeAt <= at {
		return // the earlier timer will reschedule
	}
	tx.wakeAt = at
	tx.l.after(d, "timer", tx.id, func() {
		if tx.gone || tx.wakeAt != at {
			return
		}
		tx.wakeAt = 0
		if tx.busy {
			return // execute reschedules it
		}
		if n := tx.driver.Next(); n == 0 || n > tx.l.now() {
			tx.scheduleTimer()
			return
		}
		tx.execute(tx.driver.OnTime(tx.l.now()))
	})
}

func (tx *transaction) do(e twophase.Effect) {
	l := tx.l
	switch e.Op {
	case twophase.Prepare, twophase.Commit, twophase.Rollback:
		tx.call(e, tx.driver.Record())
	case twophase.Release:
		tx.call(e, e.Record)
	case twophase.Restart:
		clear(tx.calls) // no vote of this attempt counts any more
		if tx.next.IsZero() {
			tx.next = l.attempts.Allocate()
		}
		tx.busy = true
		l.propose(twophase.RestartCommand(tx.driver, tx.next), tx.proposed)
	case twophase.Decide:
		clear(tx.calls) // no vote counts any more
		if tx.driver.Decision().Commit {
			tx.bugCommitEarly()
		}
		c := twophase.DecideCommand(tx.driver)
		if l.sim.hasBug(ReadOnlyAsPrepared) {
			for _, v := range c.GetDecide().GetVotes() {
				if v.GetVote() == uint32(fsm.VoteReadOnly) {
					v.Vote = uint32(fsm.VotePrepared)
				}
			}
		}
		tx.busy = true
		l.propose(c, tx.proposed)
	case twophase.Finish:
		tx.busy = true
		l.proposeLazily(twophase.FinishCommand(tx.driver), tx.proposed)
	case twophase.Decided:
		l.attempts.Decided(tx.driver.Record().Attempt)
		tx.markDecided()
	case twophase.Completed:
		tx.rec = twophase.Acknowledged(tx.driver.Record(), tx.driver.Settled)
		tx.markCompleted()
	}
}

// proposed handles the result of a Restart, Decide or Finish.
func (tx *transaction) proposed(r fsm.Result, result proposalResult) {
	tx.busy = false
	if tx.gone {
		return
	}
	if result != applied || r.Txn == nil {
		tx.execute(tx.driver.OnNotApplied(tx.l.now()))
		return
	}
	rec := r.Txn
	if tx.l.sim.hasBug(OwnDecisionUsed) {
		rec = tx.bugOwnDecision(rec)
	}
	tx.rec = rec
	if old := tx.driver.Record().Attempt; rec.Attempt != old {
		tx.l.sim.counts["restarted"]++
		tx.l.attempts.Abandon(old)
		tx.next = fsm.Attempt{}
	}
	tx.execute(tx.driver.OnApplied(tx.l.now(), rec))
}

// reread reloads the record after an operator's command.
func (tx *transaction) reread() {
	tx.post(func() []twophase.Effect {
		rec := tx.l.machine().Txn(tx.id)
		if rec == nil || rec.Attempt != tx.driver.Record().Attempt {
			return nil
		}
		tx.rec = twophase.Acknowledged(rec, tx.driver.Settled)
		return tx.driver.OnApplied(tx.l.now(), rec)
	})
}

func (tx *transaction) markDecided() {
	if tx.decided {
		return
	}
	tx.decided = true
	tx.notifyWaiters()
}

func (tx *transaction) markCompleted() {
	tx.completed = true
	tx.notifyWaiters()
}

// fail returns err to all waiters unless the transaction is already decided.
func (tx *transaction) fail(err failure) {
	if tx.decided {
		return
	}
	tx.decided, tx.err = true, err
	tx.notifyWaiters()
}

// notifyWaiters responds to each waiter whose condition is met.
func (tx *transaction) notifyWaiters() {
	waiting := tx.waiters
	tx.waiters = nil
	for _, x := range waiting {
		if tx.err == "" && x.r.completed && !tx.completed {
			tx.waiters = append(tx.waiters, x)
			continue
		}
		tx.l.replyToWaiter(tx, x)
	}
}

package steps

import (
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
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

// begun handles the result of the Begin.
func (tx *transaction) begun(attempt fsm.Attempt, r fsm.Result, result proposalResult) {
	l := tx.l
	switch {
	case tx.gone:
		return
	case result == notApplied && l.sim.hasBug(AttemptTwice):
		l.attempts.Reclaim(attempt)
		tx.fail(errNotLeader)
	case result == notApplied:
		l.attempts.Abandon(attempt) // a participant may hold it
		tx.fail(errNotLeader)
	case result == unknown:
		tx.fail(errLost) // it may yet be applied: the attempt stays open
	case r.Rejection != nil && r.Txn != nil && r.Txn.State.Finished():
		l.attempts.Abandon(attempt) // a Refuse was logged first
		tx.rec, tx.decided, tx.completed = r.Txn, true, true
		tx.notifyWaiters()
	case r.Rejection != nil:
		l.attempts.Abandon(attempt)
		tx.fail(rejected(r.Rejection))
	default:
		tx.rec = r.Txn
		tx.post(func() []twophase.Effect {
			if tx.driver.Record().State != fsm.Preparing {
				return nil // its Decide has been applied too
			}
			return tx.driver.OnApplied(l.now(), r.Txn)
		})
		return
	}
	tx.remove()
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
	case tx.busy:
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
		c := twophase.DecideCommand(tx.driver)
		tx.bugsOfDecide(c.GetDecide())
		tx.busy = true
		l.propose(c, tx.proposed)
	case twophase.Finish:
		tx.busy = true
		l.proposeLazily(twophase.FinishCommand(tx.driver), tx.proposed)
	case twophase.Decided:
		l.attempts.Decided(tx.driver.Record().Attempt)
		tx.decided = true
		tx.notifyWaiters()
	case twophase.Completed:
		tx.rec = twophase.Acknowledged(tx.driver.Record(), tx.driver.Settled)
		tx.completed = true
		tx.notifyWaiters()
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
	rec := tx.bugOwnDecision(r.Txn)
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

// attach makes another call wait for the outcome.
func (tx *transaction) attach(r *request) {
	tx.waiters = append(tx.waiters, waiter{r: r, attached: true})
	if tx.decided {
		tx.notifyWaiters()
	}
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
		switch {
		case tx.err == "" && x.r.completed && !tx.completed:
			tx.waiters = append(tx.waiters, x)
		case tx.err == errLost && tx.l.sim.hasBug(LostIsAbort) && !x.r.abort:
			tx.l.node.reply(x.r, &fsm.Txn{ID: tx.id, State: fsm.Aborted, Refused: true}, "")
		case tx.err == "" && x.attached:
			tx.l.replyVerified(x.r, tx.rec, "")
		default:
			tx.l.node.reply(x.r, tx.rec, tx.err)
		}
	}
}

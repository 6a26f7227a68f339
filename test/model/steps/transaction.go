package steps

import (
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/twophase"
)

// transaction is one unfinished transaction at its leader, as node.transaction is: the
// shell around its driver. While a proposal of it is out it takes no event.
type transaction struct {
	l      *lead
	id     string
	digest fsm.Digest
	rec    *fsm.Txn // as last applied; nil until Begin is
	driver *twophase.Driver

	next      fsm.Attempt // of the Restart that is proposed; zero: none is
	effects   []twophase.Effect
	busy      bool                       // a proposal is out
	inbox     []func() []twophase.Effect // what came meanwhile
	calls     []*call                    // that are out, by branch
	wakeAt    time.Duration              // of the timer that is planned, on the world's clock
	waiters   []waiter
	err       failure
	decided   bool
	completed bool
	gone      bool
}

// waiter is a client's call that waits here.
type waiter struct {
	r        *request
	attached bool
}

func (l *lead) newTransaction(id string, digest fsm.Digest) *transaction {
	f := &transaction{l: l, id: id, digest: digest}
	l.transactions[id] = f
	l.order = append(l.order, f)
	return f
}

// leave takes the transaction out; its record stands in the state by then.
func (f *transaction) leave() {
	f.gone = true
	if !f.next.IsZero() {
		f.l.attempts.Abandon(f.next)
	}
	if f.l.transactions[f.id] == f {
		delete(f.l.transactions, f.id)
	}
	f.l.order = slices.DeleteFunc(f.l.order, func(o *transaction) bool { return o == f })
}

// begin proposes the Begin and drives the transaction: at once, with the record
// that the Begin will make (the overlapped order of P2), or once it is applied.
func (f *transaction) begin(attempt fsm.Attempt, c *fsmpb.Begin, pending *fsm.Txn) {
	l := f.l
	l.propose(&fsmpb.Command{Kind: &fsmpb.Command_Begin{Begin: c}}, func(r fsm.Result, fate fate) {
		switch {
		case f.gone:
		case fate == notApplied:
			if pending == nil || l.w.has(AttemptTwice) {
				l.attempts.Reclaim(attempt)
			} else { // a participant may hold it
				l.attempts.Abandon(attempt)
			}
			f.fail(errNotLeader)
			f.leave()
		case fate == unknown:
			f.fail(errLost) // it may yet be applied: the attempt stays open
			f.leave()
		case r.Rejection != nil && r.Txn != nil && r.Txn.State.Finished():
			l.attempts.Abandon(attempt) // a Refuse was quicker
			f.rec = r.Txn
			f.markDecided()
			f.markCompleted()
			f.leave()
		case r.Rejection != nil:
			l.attempts.Abandon(attempt)
			f.fail(rejected(r.Rejection))
			f.leave()
		case pending == nil:
			f.rec = r.Txn
			f.run(r.Txn)
		default:
			f.rec = r.Txn
			f.post(func() []twophase.Effect {
				if f.driver.Record().State != fsm.Preparing {
					return nil // its Decide stood behind it
				}
				return f.driver.OnApplied(l.now(), r.Txn)
			})
		}
	})
	if pending != nil {
		f.run(pending)
	}
}

func (f *transaction) run(rec *fsm.Txn) {
	f.calls = make([]*call, len(rec.Branches))
	var effects []twophase.Effect
	f.driver, effects = twophase.New(&f.l.config, rec, f.l.now())
	f.take(effects)
}

// post hands the transaction an event.
func (f *transaction) post(ev func() []twophase.Effect) {
	switch {
	case f.gone || f.l.ended:
	case f.busy || f.driver == nil:
		f.inbox = append(f.inbox, ev)
	default:
		f.take(ev())
	}
}

// take carries effects out until a proposal is out or nothing is left.
func (f *transaction) take(effects []twophase.Effect) {
	f.effects = append(f.effects, effects...)
	for !f.busy && !f.gone {
		switch {
		case len(f.effects) > 0:
			e := f.effects[0]
			f.effects = f.effects[1:]
			f.do(e)
		case f.driver.Finished():
			f.leave()
		case len(f.inbox) > 0:
			ev := f.inbox[0]
			f.inbox = f.inbox[1:]
			f.effects = append(f.effects, ev()...)
		default:
			f.planTimer()
			return
		}
	}
}

func (f *transaction) planTimer() {
	next := f.driver.Next()
	if next == 0 {
		return
	}
	d := max(next-f.l.now(), 0)
	at := f.l.w.now + d
	if f.wakeAt > f.l.w.now && f.wakeAt <= at {
		return // wakes early enough, and looks again
	}
	f.wakeAt = at
	f.l.after(d, "timer", f.id, func() {
		if f.gone || f.wakeAt != at {
			return
		}
		f.wakeAt = 0
		if f.busy {
			return // take plans it again
		}
		if n := f.driver.Next(); n == 0 || n > f.l.now() {
			f.planTimer()
			return
		}
		f.take(f.driver.OnTime(f.l.now()))
	})
}

func (f *transaction) do(e twophase.Effect) {
	l := f.l
	switch e.Op {
	case twophase.Prepare, twophase.Commit, twophase.Rollback:
		f.call(e, f.driver.Record())
	case twophase.Release:
		f.call(e, e.Record)
	case twophase.Restart:
		clear(f.calls) // no vote of this attempt counts any more
		if f.next.IsZero() {
			f.next = l.attempts.Allocate()
		}
		f.busy = true
		l.propose(twophase.RestartCommand(f.driver, f.next), f.proposed)
	case twophase.Decide:
		clear(f.calls) // no vote counts any more
		if f.driver.Decision().Commit {
			f.bugCommitEarly()
		}
		c := twophase.DecideCommand(f.driver)
		if l.w.has(ReadOnlyOwes) {
			for _, v := range c.GetDecide().GetVotes() {
				if v.GetVote() == uint32(fsm.VoteReadOnly) {
					v.Vote = uint32(fsm.VotePrepared)
				}
			}
		}
		f.busy = true
		l.propose(c, f.proposed)
	case twophase.Finish:
		f.busy = true
		l.proposeLazily(twophase.FinishCommand(f.driver), f.proposed)
	case twophase.Decided:
		l.attempts.Decided(f.driver.Record().Attempt)
		f.markDecided()
	case twophase.Completed:
		f.rec = twophase.Acknowledged(f.driver.Record(), f.driver.Settled)
		f.markCompleted()
	}
}

// proposed takes the fate of a Decide or Finish.
func (f *transaction) proposed(r fsm.Result, fate fate) {
	f.busy = false
	if f.gone {
		return
	}
	if fate != applied || r.Txn == nil {
		f.take(f.driver.OnNotApplied(f.l.now()))
		return
	}
	rec := r.Txn
	if f.l.w.has(OwnDecisionTold) {
		rec = f.bugOwnDecision(rec)
	}
	f.rec = rec
	if old := f.driver.Record().Attempt; rec.Attempt != old {
		f.l.w.seen["restarted"]++
		f.l.attempts.Abandon(old)
		f.next = fsm.Attempt{}
	}
	f.take(f.driver.OnApplied(f.l.now(), rec))
}

// reread looks at the record again, after an operator's command.
func (f *transaction) reread() {
	f.post(func() []twophase.Effect {
		rec := f.l.machine().Txn(f.id)
		if rec == nil || rec.Attempt != f.driver.Record().Attempt {
			return nil
		}
		f.rec = twophase.Acknowledged(rec, f.driver.Settled)
		return f.driver.OnApplied(f.l.now(), rec)
	})
}

func (f *transaction) markDecided() {
	if f.decided {
		return
	}
	f.decided = true
	f.answer()
}

func (f *transaction) markCompleted() {
	f.completed = true
	f.answer()
}

// fail ends the wait of every caller; after a decision there is nothing to fail.
func (f *transaction) fail(err failure) {
	if f.decided {
		return
	}
	f.decided, f.err = true, err
	f.answer()
}

// answer lets the waiters go who have what they wait for.
func (f *transaction) answer() {
	waiting := f.waiters
	f.waiters = nil
	for _, x := range waiting {
		if f.err == "" && x.r.completed && !f.completed {
			f.waiters = append(f.waiters, x)
			continue
		}
		f.l.answerWaiter(f, x)
	}
}

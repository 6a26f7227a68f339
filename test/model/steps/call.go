package steps

import (
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// call is a leader's Prepare, Commit or Rollback. It ends once: with the first response, a timeout or a broken
// connection. Its request may still arrive later, or twice.
type call struct {
	tx          *transaction
	l           *leadership
	op          twophase.Op
	branch      int
	participant *simParticipant
	work        participant.Work // only Ref is used, except in a Prepare
	fence       *pb.Fence
	budget      time.Duration
	ended       bool
}

// response is a participant's response to a call.
type response struct {
	vote    fsm.Vote
	reason  *fsm.Reason
	settled fsm.Settled
	err     error
}

var opNames = [...]string{twophase.Prepare: "prepare", twophase.Commit: "commit", twophase.Rollback: "rollback"}

// call sends the call that an effect requests. The response to a Release is ignored.
func (tx *transaction) call(e twophase.Effect, rec *fsm.Txn) {
	l, release := tx.l, e.Op == twophase.Release
	if release {
		e.Op = twophase.Rollback
	}
	b := &rec.Branches[e.Branch]
	p := l.sim.participant(b.Participant)
	c := &call{tx: tx, l: l, op: e.Op, branch: e.Branch, participant: p, fence: l.fence(p), budget: min(e.Budget, fsm.MaxTimeout)}
	c.work.Ref = participant.Ref{ID: rec.ID, Attempt: rec.Attempt, Digest: b.Digest}
	c.work.Priority = rec.Priority()
	limit := callTimeout
	if e.Op == twophase.Prepare {
		c.work.Payload, limit = rec.Payload(e.Branch), c.budget
	} else {
		l.sim.oracle.onSend(l.node, c)
	}
	if !release {
		tx.calls[e.Branch] = c
	}
	if l.sim.manual {
		l.sim.archive = append(l.sim.archive, c)
	}
	if l.down[p.addr] {
		c.failAfter(0, errDown)
		return
	}
	if !p.up || !l.node.send(p.addr, c.arrival()) {
		c.breakSoon()
	}
	if e.Op == twophase.Prepare {
		l.after(slowCall, "probe", rec.ID, func() {
			if !c.ended && tx.calls[e.Branch] == c {
				l.probe(p)
			}
		})
	}
	c.failAfter(limit, errDeadline)
}

// arrival returns the event in which the request reaches the participant.
func (c *call) arrival() event {
	return event{kind: "request", actor: c.participant.name, txn: c.work.ID, call: c, do: func() { c.participant.receive(c) }}
}

func (c *call) failAfter(d time.Duration, err error) {
	c.l.sim.after(d, "call ends", c.l.node.name, c.work.ID, func() { c.end(response{err: err}) })
}

// breakSoon fails the call when the leader notices the broken connection.
func (c *call) breakSoon() {
	c.failAfter(c.l.sim.between(time.Millisecond, 200*time.Millisecond), errBroken)
}

// reply sends the participant's response to the leader.
func (c *call) reply(a response) {
	sim := c.l.sim
	sim.tracef("%s of %s: %s", opNames[c.op], c.work.Attempt, a)
	switch {
	case c.ended:
	case sim.cut[c.participant.addr][c.l.node.addr] || sim.chance(sim.odds.lose):
		c.breakSoon()
	default:
		sim.schedule(sim.delay(), event{kind: "reply", actor: c.l.node.name, txn: c.work.ID, call: c, do: func() { c.end(a) }})
	}
}

// end passes the result of the call to the transaction.
func (c *call) end(a response) {
	tx, l := c.tx, c.l
	if c.ended || l.ended || tx.gone || tx.calls[c.branch] != c {
		return
	}
	c.ended = true
	tx.calls[c.branch] = nil
	if a.err == errBroken || a.err == errDeadline {
		l.probe(c.participant)
	}
	if a.err != nil && c.op == twophase.Prepare {
		if r := twophase.AbortReason(a.err); r != nil {
			a = response{vote: fsm.VoteAborted, reason: r}
		}
	}
	tx.post(func() []twophase.Effect {
		now := l.now()
		switch {
		case c.op == twophase.Prepare && c.work.Attempt != tx.driver.Record().Attempt:
			return nil // it was restarted meanwhile
		case a.err == errDown:
			effects := tx.driver.OnFailed(now, c.branch, c.op, twophase.ErrDown)
			if !l.down[c.participant.addr] {
				effects = append(effects, tx.driver.OnReachable(now, c.branch)...)
			}
			return effects
		case a.err != nil:
			return tx.driver.OnFailed(now, c.branch, c.op, a.err)
		case c.op == twophase.Prepare:
			v := twophase.PrepareResult{Vote: a.vote, Reason: a.reason}
			return append(tx.driver.OnVote(now, c.branch, v), tx.bugVoteOfOther(now, c.branch, v)...)
		}
		effects := tx.driver.OnAck(now, c.branch, a.settled)
		if l.sim.hasBug(FinishAfterFirstAck) {
			effects = append(effects, tx.bugAckAll(now)...)
		}
		tx.rec = twophase.Acknowledged(tx.driver.Record(), tx.driver.Settled)
		return effects
	})
}

func (a response) String() string {
	switch {
	case a.err != nil:
		return "error " + a.err.Error()
	case a.vote != 0:
		return [...]string{"", "PREPARED", "READ_ONLY", "ABORTED"}[a.vote]
	}
	return pb.Settled(a.settled).String()
}

// Errors of calls. The leader distinguishes them by reason.
var (
	errDown     error = rpc.Errorf(rpc.ReasonUnreachable, "participant is known to be down")
	errBroken   error = rpc.Errorf(rpc.ReasonConnectionLost, "the connection broke")
	errDeadline error = rpc.Errorf(rpc.ReasonDeadline, "timed out")
	errBusy     error = rpc.Errorf(rpc.ReasonOutcomeUnknown, "not durable yet")
	errOther    error = rpc.Errorf(rpc.ReasonOtherHeld, "another attempt is held")
)

package steps

import (
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A payload is one byte with these flags, followed by three bytes per key.
const (
	votesNo  = 1 << 0
	readOnly = 1 << 1
)

func (p *simParticipant) vote(j *job, v fsm.Vote, code pb.Reason_Code, message string) {
	a := response{vote: v}
	if v == fsm.VoteAborted {
		a.reason = &fsm.Reason{Code: fsm.ReasonCode(code), Participant: p.name, Message: message}
	}
	p.respond(j, a)
}

// respond responds to the caller, if any, and finishes the job.
func (p *simParticipant) respond(j *job, a response) {
	if j.c != nil {
		p.sim.oracle.onAck(p, j.c, a)
		j.c.reply(a)
	}
	p.finish(j)
}

// prepare executes a branch and votes.
func (p *simParticipant) prepare(j *job) {
	if p.busy[j.work.ID].stopped == j.work.Ref {
		p.finish(j)
		return
	}
	if err := j.work.BelowFloor(p.floor); err != nil {
		p.sim.counts["below the floor"]++
		p.respond(j, response{err: err})
		return
	}
	if p.sim.chance(p.sim.odds.diskError) {
		p.sim.counts["disk errors"]++
		p.inDoubt.RequestRescan()
		p.respond(j, response{err: errBusy})
		return
	}
	// Check the journal before taking locks. hold repeats the check within its write.
	if p.disk.get(j.work.ID).entry.OnPrepare(j.work.Ref, p.disk.binding.Floor).Step != participant.Execute {
		p.hold(j)
		return
	}
	flags := j.work.Payload[0]
	switch {
	case flags&votesNo != 0:
		p.vote(j, fsm.VoteAborted, pb.Reason_CONDITION, "condition failed")
	case flags&readOnly != 0:
		p.vote(j, fsm.VoteReadOnly, 0, "")
	default:
		j.branch = kv.NewLockOwner(j.work)
		p.lockNext(j)
	}
}

// lockNext acquires the remaining locks until one blocks, and calls hold once it has them all.
func (p *simParticipant) lockNext(j *job) {
	for rest := j.work.Payload[1+3*len(j.keys):]; len(rest) >= 3; rest = rest[3:] {
		k := keyUse{key: uint16(rest[0])<<8 | uint16(rest[1]), write: rest[2] != 0}
		j.keys = append(j.keys, k)
		j.want = p.locks.Request(j.branch, k.name(), k.mode())
		done, err := j.want.Outcome()
		if !done {
			j.waits = true
			p.sim.counts["waits for a lock"]++
			p.waiting = append(p.waiting, j)
			return
		}
		if err != nil {
			p.voteConflict(j, err)
			return
		}
	}
	for i := range j.keys {
		j.keys[i].seen = len(p.disk.data[j.keys[i].key])
	}
	j.executed = true
	p.hold(j)
}

func (p *simParticipant) voteConflict(j *job, err error) {
	p.sim.counts["conflicts"]++
	p.locks.Release(j.branch)
	p.vote(j, fsm.VoteAborted, pb.Reason_CONFLICT, err.Error())
	p.poll()
}

// hold makes the vote durable. Like kv.Store, it checks OnPrepare in the write that prepares the branch (P6).
func (p *simParticipant) hold(j *job) {
	var synced func()
	id, work := j.work.ID, j.work
	apply := func() {
		v := p.disk.get(id).entry.OnPrepare(work.Ref, p.disk.binding.Floor)
		prepared := func() {
			p.inDoubt.Add(work.Ref, p.now(), p.now().Add(inquiryDelay))
			p.sim.oracle.onPrepare(p, work.Ref)
			p.vote(j, fsm.VotePrepared, 0, "")
		}
		switch v.Step {
		case participant.Execute:
			if !j.executed {
				synced = func() { p.prepare(j) } // the earlier branch has been settled meanwhile
				return
			}
			p.disk.put(id, v.Entry.Hold(work, nil), j.keys)
			synced = func() {
				p.held[id] = j.branch
				prepared()
			}
			return
		case participant.Repeat:
			p.sim.counts["prepared again"]++
			synced = prepared
		case participant.TakeOver:
			next := v.Entry.Inherit(work.Priority)
			p.sim.counts["taken over"]++
			p.sim.tracef("%s takes over", work.Attempt)
			if !p.sim.hasBug(TakeOverVolatile) {
				p.disk.put(id, next, p.disk.get(id).keys)
			}
			synced = func() {
				p.locks.SetPriority(p.held[id], next.Held.Priority, next.Held.Attempt)
				prepared()
				p.poll()
			}
		case participant.Reject:
			p.sim.counts["late prepares refused"]++
			if v.MustSave {
				p.sim.counts["other content"]++
				p.disk.put(id, v.Entry, p.disk.get(id).keys)
			}
			synced = func() { p.vote(j, fsm.VoteAborted, v.Code, v.Reason) }
		}
		if j.executed { // the execution is discarded, so release its locks
			respond := synced
			synced = func() { p.locks.Release(j.branch); respond(); p.poll() }
		}
	}
	if p.sim.hasBug(VoteBeforeSync) && j.executed {
		p.held[id] = j.branch
		j.c.reply(response{vote: fsm.VotePrepared})
	}
	p.write(apply, func() { synced() })
}

// settle applies a decision, from a request or an inquiry, to one branch.
func (p *simParticipant) settle(j *job) {
	if p.sim.chance(p.sim.odds.diskError) {
		p.sim.counts["disk errors"]++
		p.respond(j, response{err: errBusy})
		p.after(p.sim.between(15*time.Millisecond, 100*time.Millisecond), "settle again", j.work.ID, func() {
			p.enqueue(&job{op: j.op, work: j.work})
		})
		return
	}
	var v participant.SettleVerdict
	ref := j.work.Ref
	apply := func() {
		v = p.verdict(j.op, ref)
		if v.Step != participant.Apply && v.Step != participant.Tombstone {
			return
		}
		keys := p.disk.get(ref.ID).keys
		p.sim.oracle.onSettle(p, ref, j.op == twophase.Commit)
		if v.Step == participant.Tombstone {
			p.sim.counts["tombstones"]++
		} else if j.op == twophase.Commit {
			p.append(ref, keys)
		}
		p.disk.put(ref.ID, v.Entry, keys)
	}
	synced := func() {
		if v.Step == participant.Apply {
			p.locks.Release(p.held[ref.ID])
			delete(p.held, ref.ID)
		}
		if v.Step == participant.HeuristicFound {
			p.sim.counts["heuristics"]++
		}
		if v.Settled == pb.Settled_SETTLED_UNSPECIFIED {
			p.inDoubt.AttemptConflict(ref, p.now())
			p.respond(j, response{err: errOther})
		} else {
			p.inDoubt.Remove(ref)
			p.respond(j, response{settled: fsm.Settled(v.Settled)})
		}
		p.poll()
	}
	if p.sim.hasBug(AckBeforeSync) && j.c != nil && p.verdict(j.op, ref).Step == participant.Apply {
		j.c.reply(response{settled: fsm.SettledDone})
		j.c = nil
	}
	p.write(apply, synced)
}

// verdict evaluates the journal's rules for a Commit or Rollback.
func (p *simParticipant) verdict(op twophase.Op, ref participant.Ref) participant.SettleVerdict {
	e := p.disk.get(ref.ID).entry
	if op == twophase.Commit {
		v := e.OnCommit(ref)
		if p.sim.hasBug(UnknownIsSuccess) && v.Settled == pb.Settled_HEURISTIC_HAZARD {
			v.Settled = pb.Settled_SETTLED_DONE
		}
		return v
	}
	if p.sim.hasBug(RollbackOfOther) && e.Held != nil {
		ref = participant.Ref{ID: ref.ID, Attempt: e.Held.Attempt, Digest: e.Held.Digest}
	}
	return e.OnRollback(ref)
}

// append makes the effects of a branch final.
func (p *simParticipant) append(ref participant.Ref, keys []keyUse) {
	for _, k := range keys {
		list := p.disk.data[k.key]
		if len(list) != k.seen {
			p.sim.fail("P13 isolation", "%s: %s of %s saw %d entries of %s, there are %d at its commit",
				p.name, ref.Attempt, ref.ID, k.seen, k.name(), len(list))
		}
		if k.write {
			p.disk.data[k.key] = append(list, ref.Attempt)
		} else {
			p.sim.oracle.reads = append(p.sim.oracle.reads, listRead{participant: p, attempt: ref.Attempt, key: k.key, seen: k.seen})
		}
	}
}

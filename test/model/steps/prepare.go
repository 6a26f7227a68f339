package steps

import (
	"github.com/concordat-tx/concordat/fsm"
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
	j.c.reply(a)
	p.finish(j)
}

// prepare executes a branch and votes.
func (p *simParticipant) prepare(j *job) {
	t := p.busy[j.work.ID]
	if t.stopped == j.work.Ref {
		p.finish(j)
		return
	}
	if err := j.work.BelowFloor(p.floor); err != nil {
		p.sim.counts["below the floor"]++
		j.c.reply(response{err: err})
		p.finish(j)
		return
	}
	if p.sim.chance(p.sim.odds.diskError) {
		p.sim.counts["disk errors"]++
		p.inDoubt.RequestRescan()
		j.c.reply(response{err: errBusy})
		p.finish(j)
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
			if v.Store {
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
	p.write(write{apply, func() { synced() }})
}

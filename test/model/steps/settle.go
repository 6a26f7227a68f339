package steps

import (
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// settle applies a decision, from a request or an inquiry, to one branch.
func (p *simParticipant) settle(j *job) {
	if j.op == twophase.Rollback {
		p.stop(j.work.Ref)
	}
	j.run = func() { p.settleNow(j) }
	p.enqueue(j)
}

func (p *simParticipant) settleNow(j *job) {
	if p.sim.chance(p.sim.odds.diskError) {
		p.sim.counts["disk errors"]++
		p.settled(j, response{err: errBusy})
		p.retry(j)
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
		if v.Step == participant.Apply {
			p.sim.oracle.onSettle(p, ref, j.op == twophase.Commit)
			if j.op == twophase.Commit {
				p.append(ref, keys)
			}
		} else {
			p.sim.counts["tombstones"]++
			p.sim.oracle.onTombstone(p, ref)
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
			p.settled(j, response{err: errOther})
		} else {
			p.inDoubt.Remove(ref)
			p.settled(j, response{settled: fsm.Settled(v.Settled)})
		}
		p.poll()
	}
	if p.sim.hasBug(AckBeforeSync) && j.c != nil && p.verdict(j.op, ref).Step == participant.Apply {
		j.c.reply(response{settled: fsm.SettledDone})
		j.c = nil
	}
	p.write(write{apply, synced})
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

// settled responds to the caller, if any, and finishes the job.
func (p *simParticipant) settled(j *job, a response) {
	if j.c != nil {
		p.sim.oracle.onAck(p, j.c, a)
		j.c.reply(a)
	}
	p.finish(j)
}

// retry schedules another try after a failed write.
func (p *simParticipant) retry(j *job) {
	p.after(p.sim.between(15*time.Millisecond, 100*time.Millisecond), "settle again", j.work.ID, func() {
		p.settle(&job{p: p, op: j.op, work: j.work})
	})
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

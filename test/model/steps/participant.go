package steps

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc"
)

// simParticipant models a participant.Server over a kv.Store.
type simParticipant struct {
	process
	disk disk

	// Volatile state.
	floor         rpc.Attempt // the highest received
	finishedBelow rpc.Attempt // the highest received
	rounds        int         // of the forget loop
	locks         *kv.LockTable
	held          map[string]*kv.LockOwner // the locks of prepared branches
	waiting       []*job                   // for a lock
	busy          map[string]*jobQueue     // requests in progress, by id
	batch         []write
	syncing       bool
	inDoubt       *participant.InDoubtSet
	inquiring     bool
}

// jobQueue serializes the requests for one id.
type jobQueue struct {
	active  *job
	next    []*job
	stopped participant.Ref // a Rollback has cancelled the Prepares of this branch
}

// job is a request in progress.
type job struct {
	c        *call // nil if the job results from an inquiry
	op       twophase.Op
	work     participant.Work
	want     *kv.LockRequest
	branch   *kv.LockOwner
	keys     []keyUse
	waits    bool // for a lock
	executed bool
}

const (
	inquiryDelay = 500 * time.Millisecond
	forgetEvery  = 400 * time.Millisecond
)

func (p *simParticipant) incarnation() string { return "data-" + p.name }

// start recovers from disk: it restores the locks of the prepared branches and schedules inquiries about them.
func (p *simParticipant) start() {
	p.up = true
	p.floor, p.finishedBelow = p.disk.binding.Floor, rpc.Attempt{}
	p.locks, p.held = kv.NewLockTable(nil), map[string]*kv.LockOwner{}
	p.busy = map[string]*jobQueue{}
	p.inDoubt = participant.NewInDoubtSet(inquiryDelay)
	for _, r := range p.disk.heldRecords() {
		b := kv.NewLockOwner(participant.Work{Ref: r.ref(), Priority: r.entry.Held.Priority})
		for _, k := range r.keys {
			if !p.sim.hasBug(LocksForgotten) {
				p.locks.Restore(b, []kv.KeyLock{{Key: k.name(), Mode: k.mode()}})
			}
		}
		p.held[r.id] = b
		p.inDoubt.Add(r.ref(), p.now(), p.now())
	}
	p.after(inquireEvery, "inquire", "", p.inquire)
	p.scheduleForget()
}

// crash discards unsynced writes and volatile state.
func (p *simParticipant) crash() {
	p.up = false
	p.epoch++
	p.sim.counts["writes lost"] += len(p.batch)
	p.sim.tracef("loses %d writes", len(p.batch))
	p.batch, p.waiting, p.busy, p.syncing, p.inquiring = nil, nil, nil, false, false
	for _, n := range p.sim.nodes {
		if n.leadership != nil {
			n.leadership.breakCalls(p)
		}
	}
}

// receive handles the request of a call.
func (p *simParticipant) receive(c *call) {
	if !p.up {
		c.breakSoon()
		return
	}
	p.sim.tracef("%s of %s", opNames[c.op], c.work.Attempt)
	p.admit(c, func() {
		j := &job{c: c, op: c.op, work: c.work}
		if c.op == twophase.Prepare {
			p.after(c.budget, "budget", c.work.ID, func() { p.cancelPrepare(j) })
		}
		p.enqueue(j)
	})
}

// admit checks the fence of a request, persists any change of the binding, and calls then.
func (p *simParticipant) admit(c *call, then func()) {
	if err := participant.CheckFence(p.name, p.incarnation(), c.fence); err != nil {
		c.reply(response{err: err})
		return
	}
	changed, err := p.disk.binding.Admit(c.fence, c.op == twophase.Prepare)
	switch {
	case err != nil:
		p.sim.counts["stale terms"]++
		c.reply(response{err: err})
	case changed:
		p.write(func() {
			if still, _ := p.disk.binding.Admit(c.fence, false); still {
				next := p.disk.binding.Adopt(c.fence, p.floor)
				raise(&next.Floor, p.disk.binding.Floor)
				p.disk.binding = next
			}
		}, func() { p.admit(c, then) })
	default:
		raise(&p.floor, rpc.AttemptFrom(c.fence.GetFloor()))
		raise(&p.finishedBelow, participant.FinishedBelow(c.fence))
		then()
	}
}

// raise sets a to the higher of both attempts.
func raise(a *rpc.Attempt, to rpc.Attempt) {
	if a.Less(to) {
		*a = to
	}
}

// enqueue runs j after all earlier jobs with the same id. A Rollback first cancels the Prepares of its branch.
func (p *simParticipant) enqueue(j *job) {
	if t := p.busy[j.work.ID]; t != nil && j.op == twophase.Rollback {
		if t.stopped = j.work.Ref; t.active.waits && t.active.work.Ref == t.stopped {
			p.cancelPrepare(t.active)
		}
	}
	if t := p.busy[j.work.ID]; t != nil {
		t.next = append(t.next, j)
		return
	}
	p.busy[j.work.ID] = &jobQueue{active: j}
	p.run(j)
}

func (p *simParticipant) run(j *job) {
	if j.op == twophase.Prepare {
		p.prepare(j)
	} else {
		p.settle(j)
	}
}

// finish ends j and runs the next job with the same id.
func (p *simParticipant) finish(j *job) {
	t := p.busy[j.work.ID]
	if t == nil || t.active != j {
		return
	}
	if len(t.next) == 0 {
		delete(p.busy, j.work.ID)
		return
	}
	t.active, t.next = t.next[0], t.next[1:]
	p.run(t.active)
}

// cancelPrepare cancels a Prepare that is queued or waits for a lock.
func (p *simParticipant) cancelPrepare(j *job) {
	if t := p.busy[j.work.ID]; t != nil && t.active != j {
		t.next = slices.DeleteFunc(t.next, func(o *job) bool { return o == j })
		return
	}
	if !j.waits {
		return // it has ended, or is being made durable
	}
	j.waits = false
	p.waiting = slices.DeleteFunc(p.waiting, func(o *job) bool { return o == j })
	_ = p.locks.Abandon(context.Background(), j.want)
	p.locks.Release(j.branch)
	p.sim.tracef("cancels a prepare of %s", j.work.Attempt)
	p.finish(j)
	p.poll()
}

// poll resumes the jobs whose lock request has been granted or rejected.
func (p *simParticipant) poll() {
	for i := 0; i < len(p.waiting); i++ {
		j := p.waiting[i]
		if done, err := j.want.Outcome(); done {
			p.waiting = slices.Delete(p.waiting, i, i+1)
			j.waits = false
			if err != nil {
				p.voteConflict(j, err)
			} else {
				p.lockNext(j)
			}
			i = -1 // rescan: the job may have released locks
		}
	}
}

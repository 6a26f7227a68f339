package steps

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc"
)

// simParticipant models a participant.Server over a kv.Store.
type simParticipant struct {
	sim         *simulator
	i           int
	name        string
	incarnation string
	disk        disk

	up    bool
	epoch int // changes with each crash and start
	skew  time.Duration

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
	p        *simParticipant
	c        *call // nil if the job results from an inquiry
	op       twophase.Op
	work     participant.Work
	run      func()
	want     *kv.LockRequest
	branch   *kv.LockOwner
	keys     []keyUse
	waits    bool // for a lock
	ended    bool // finished or cancelled
	executed bool
}

const (
	inquiryDelay = 500 * time.Millisecond
	forgetEvery  = 400 * time.Millisecond
)

func newParticipant(sim *simulator, i int) *simParticipant {
	p := &simParticipant{sim: sim, i: i, name: name("p", i), incarnation: "data-" + name("p", i)}
	p.disk = disk{journal: map[string]*record{}, data: map[uint16][]fsm.Attempt{}}
	return p
}

// after schedules an event that is dropped if the process crashes first.
func (p *simParticipant) after(d time.Duration, kind, txn string, do func()) {
	epoch := p.epoch
	p.sim.after(d, kind, p.name, txn, func() {
		if p.epoch == epoch {
			do()
		}
	})
}

func (p *simParticipant) now() time.Time { return base.Add(p.sim.now + p.skew) }

// start recovers from disk: it restores the locks of the prepared branches and schedules inquiries about them.
func (p *simParticipant) start() {
	p.up = true
	p.epoch++
	p.floor, p.finishedBelow = p.disk.binding.Floor, rpc.Attempt{}
	p.locks, p.held = kv.NewLockTable(nil), map[string]*kv.LockOwner{}
	p.waiting, p.batch, p.syncing, p.inquiring = nil, nil, false, false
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
	p.scheduleInquiry()
	p.scheduleForget()
}

// crash discards unsynced writes and volatile state.
func (p *simParticipant) crash() {
	p.up = false
	p.epoch++
	p.sim.counts["writes lost"] += len(p.batch)
	p.sim.tracef("loses %d writes", len(p.batch))
	p.batch, p.waiting, p.busy, p.syncing = nil, nil, nil, false
	for _, n := range p.sim.nodes {
		if n.leadership != nil {
			n.leadership.breakCalls(p)
		}
	}
}

// receive handles the request of a call.
func (p *simParticipant) receive(c *call) {
	if !p.up {
		p.sim.after(p.sim.network.failureDelay(), "call ends", c.l.node.name, c.work.ID, func() { c.end(response{err: errBroken}) })
		return
	}
	p.sim.tracef("%s of %s", opNames[c.op], c.work.Attempt)
	p.admit(c, func() {
		j := &job{p: p, c: c, op: c.op, work: c.work}
		if c.op != twophase.Prepare {
			p.settle(j)
			return
		}
		j.run = func() { p.prepare(j) }
		p.after(c.budget, "budget", c.work.ID, func() {
			if !j.ended {
				p.cancelPrepare(j)
			}
		})
		p.enqueue(j)
	})
}

// admit checks the fence of a request, persists any change of the binding, and calls then.
func (p *simParticipant) admit(c *call, then func()) {
	if err := participant.CheckFence(p.name, p.incarnation, c.fence); err != nil {
		c.reply(response{err: err})
		return
	}
	changed, err := p.disk.binding.Admit(c.fence, c.op == twophase.Prepare)
	switch {
	case err != nil:
		p.sim.counts["stale terms"]++
		c.reply(response{err: err})
	case changed:
		p.write(write{apply: func() {
			if still, _ := p.disk.binding.Admit(c.fence, false); still {
				p.disk.bind(p.disk.binding.Adopt(c.fence, p.floor))
			}
		}, synced: func() { p.admit(c, then) }})
	default:
		p.raiseFloor(rpc.AttemptFrom(c.fence.GetFloor()))
		if below := participant.FinishedBelow(c.fence); p.finishedBelow.Less(below) {
			p.finishedBelow = below
		}
		then()
	}
}

func (p *simParticipant) raiseFloor(floor rpc.Attempt) {
	if p.floor.Less(floor) {
		p.floor = floor
	}
}

// enqueue runs j after all earlier jobs with the same id.
func (p *simParticipant) enqueue(j *job) {
	t := p.busy[j.work.ID]
	if t == nil {
		p.busy[j.work.ID] = &jobQueue{active: j}
		j.run()
		return
	}
	t.next = append(t.next, j)
}

// finish ends j and runs the next job with the same id.
func (p *simParticipant) finish(j *job) {
	j.ended = true
	t := p.busy[j.work.ID]
	if t == nil || t.active != j {
		return
	}
	if len(t.next) == 0 {
		delete(p.busy, j.work.ID)
		return
	}
	t.active, t.next = t.next[0], t.next[1:]
	t.active.run()
}

// stop cancels the waiting and queued Prepares of a branch when its Rollback arrives.
func (p *simParticipant) stop(ref participant.Ref) {
	t := p.busy[ref.ID]
	if t == nil {
		return
	}
	t.stopped = ref
	if t.active.waits && t.active.work.Ref == ref {
		p.cancelPrepare(t.active)
	}
}

// cancelPrepare cancels a Prepare that is queued or waits for a lock.
func (p *simParticipant) cancelPrepare(j *job) {
	if t := p.busy[j.work.ID]; t != nil && t.active != j {
		t.next = slices.DeleteFunc(t.next, func(o *job) bool { return o == j })
		j.ended = true
		return
	}
	if !j.waits {
		return // it is being made durable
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

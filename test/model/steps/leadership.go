package steps

import (
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// leadership models coordinator.Leadership. It becomes ready when its Establish is applied and ends when the
// node notices that it no longer leads.
type leadership struct {
	sim             *simulator
	node            *node
	term            uint64
	start           time.Time
	ready           bool
	ended           bool
	deposed         bool   // a newer term exists, which the node may not know yet
	commitAtDeposal uint64 // the index known to be committed when it was deposed
	attempts        *twophase.Attempts
	config          twophase.Config

	transactions map[string]*transaction
	order        []*transaction     // in creation order
	down         [processCount]bool // unreachable participants
	probing      [processCount]bool // participants being probed

	queue    []*proposal
	lazy     []*proposal
	flushing bool
	retained twophase.Retention
}

const (
	inFlightLimit = 64
	callTimeout   = 2 * time.Second
	slowCall      = time.Second
)

func newLeadership(n *node, term uint64) *leadership {
	l := &leadership{sim: n.sim, node: n, term: term, start: n.now(), transactions: map[string]*transaction{}}
	l.config = twophase.Config{RetryMin: 20 * time.Millisecond, RetryMax: 2 * time.Second, Jitter: func(d time.Duration) time.Duration {
		return d/2 + time.Duration(n.sim.rng.Int64N(int64(d/2+1)))
	}, InOrder: func(*fsm.Txn) bool { return n.sim.chance(2500) }}
	return l
}

// after schedules an event that is dropped if the leadership has ended by then.
func (l *leadership) after(d time.Duration, kind, txn string, do func()) {
	l.sim.after(d, kind, l.node.name, txn, func() {
		if !l.ended {
			do()
		}
	})
}

// now returns the leadership's clock. It is never 0, which means "no timer" to the driver.
func (l *leadership) now() time.Duration { return l.node.now().Sub(l.start) + 1 }

func (l *leadership) machine() *fsm.Machine { return l.node.machine }

// resume gives every unfinished transaction to a driver (P9).
func (l *leadership) resume() {
	l.ready = true
	live := l.machine().Unfinished()
	last := fsm.Attempt{Generation: l.machine().Generation(), Term: l.term}
	if l.node.newest.Generation == last.Generation && l.node.newest.Term == last.Term {
		last = l.node.newest // the same term, continued
	}
	l.attempts = twophase.NewAttempts(last, live)
	l.sim.counts["resumed"] += len(live)
	l.sim.tracef("past its barrier, resumes %d", len(live))
	for _, t := range live {
		tx := l.newTransaction(t.ID, t.Digest())
		tx.decided, tx.rec = t.State.Decided(), t
		tx.run(t)
		if l.sim.hasBug(ResumeAborts) && t.State == fsm.Preparing {
			tx.execute(tx.driver.OnAbort(l.now(), &fsm.Reason{Message: "failover"}))
		}
	}
	l.scheduleRetention()
}

// end ends the leadership. Callers that wait for a decision get an unknown outcome (P10).
func (l *leadership) end() {
	if l.ended {
		return
	}
	l.ended = true
	if l.attempts != nil {
		l.node.newest = l.attempts.Last()
	}
	for _, tx := range l.order {
		l.sim.counts["outcomes unknown"]++
		tx.fail(errLost)
	}
}

// propose queues a command for the next log entry.
func (l *leadership) propose(c *fsmpb.Command, done func(fsm.Result, proposalResult)) {
	l.queue = append(l.queue, &proposal{c, done})
	d := l.sim.between(0, 500*time.Microsecond)
	if l.flushing {
		return
	}
	l.flushing = true
	l.after(d, "flush", "", func() {
		if l.flushing = false; len(l.queue) > 0 {
			l.flush()
		}
	})
}

// proposeLazily queues a command that waits up to 20 ms to share an entry.
func (l *leadership) proposeLazily(c *fsmpb.Command, done func(fsm.Result, proposalResult)) {
	l.lazy = append(l.lazy, &proposal{c, done})
	if len(l.lazy) > 1 {
		return
	}
	l.after(20*time.Millisecond, "lazy", "", func() {
		if len(l.lazy) > 0 {
			l.flush()
		}
	})
}

func (l *leadership) flush() {
	proposals := append(l.queue, l.lazy...)
	l.queue, l.lazy = nil, nil
	l.sim.raft.append(l, proposals)
}

// verify checks the leadership with a majority and passes the result to then (P7).
func (l *leadership) verify(then func(ok bool)) {
	l.sim.after(l.sim.between(200*time.Microsecond, 3*time.Millisecond), "verified", l.node.name, "", func() {
		r := &l.sim.raft
		if l.node.leadership != l && l.node.machine == nil { // the process is gone
			return
		}
		ok := !l.ended && r.leader == l.node && r.term == l.term && l.node.majority()
		if !l.sim.chance(200) {
			then(ok)
			return
		}
		// Simulate a stall after the confirmation.
		l.node.after(l.sim.between(0, 500*time.Millisecond), "verified", "", func() { then(ok && !l.ended) })
	})
}

// fence returns the fence of a message to p (P14).
func (l *leadership) fence(p *simParticipant) *pb.Fence {
	fence := &pb.Fence{
		ClusterId: clusterID, Generation: l.machine().Generation(), Term: l.term, Participant: p.name,
		Floor: rpc.AttemptProto(l.attempts.Floor()), FinishedBelow: rpc.AttemptProto(l.attempts.FinishedBelow()),
	}
	if r := l.machine().Participant(p.name); r != nil {
		fence.Incarnation = r.Incarnation
	}
	return fence
}

const (
	retentionEvery = 250 * time.Millisecond
	retentionAge   = 1500 * time.Millisecond
)

// scheduleRetention periodically proposes a Forget of old finished transactions (P8).
func (l *leadership) scheduleRetention() {
	l.after(retentionEvery, "retention", "", func() {
		l.forget(l.sim.odds.keep)
		l.scheduleRetention()
	})
}

// forget proposes a Forget of the old transactions, and of all but the newest keep.
func (l *leadership) forget(keep int) {
	if c, _ := l.retained.Forget(l.machine(), l.now(), retentionAge, keep-keep/2, keep/2); c != nil {
		l.proposeLazily(&fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: c}}, ignore)
	}
}

// probe polls p until it is reachable.
func (l *leadership) probe(p *simParticipant) {
	if l.probing[p.addr] {
		return
	}
	l.probing[p.addr] = true
	var poll func()
	poll = func() {
		wasDown := l.down[p.addr]
		if l.down[p.addr] = !p.up || !l.node.connected(p.addr); l.down[p.addr] {
			l.breakCalls(p) // the leader reconnects
			l.after(l.sim.between(50*time.Millisecond, 150*time.Millisecond), "probe", "", poll)
			return
		}
		l.probing[p.addr] = false
		for _, tx := range slices.Clone(l.order) {
			if i := tx.driver.Record().BranchOf(p.name); wasDown && i >= 0 {
				tx.post(func() []twophase.Effect { return tx.driver.OnReachable(l.now(), i) })
			}
		}
	}
	l.after(l.sim.between(time.Millisecond, 5*time.Millisecond), "probe", "", poll)
}

// breakCalls fails all calls in flight to p with a connection error.
func (l *leadership) breakCalls(p *simParticipant) {
	for _, tx := range l.order {
		for _, c := range tx.calls {
			if c != nil && c.participant == p {
				c.breakSoon()
			}
		}
	}
}

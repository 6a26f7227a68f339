package steps

import (
	"bytes"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// node is one coordinator process and its disk.
type node struct {
	process

	// Volatile state: the state machine, the known commit index and the presumed leader.
	machine    *fsm.Machine
	known      uint64
	applying   bool
	hint       *node
	leadership *leadership
	newest     fsm.Attempt

	// Durable state. The log is shared by all nodes, see raft.
	snapshot  []byte
	snapIndex uint64

	wall time.Duration // offset of the wall clock
}

// wallClock returns the skewed wall time, on which correctness must not depend (P11).
func (n *node) wallClock() int64 { return base.Add(n.sim.now + n.wall).UnixMilli() }

// majority reports whether n is connected to a majority.
func (n *node) majority() bool {
	reached := 0
	for _, o := range n.sim.nodes {
		if o.up && (o == n || n.connected(o.addr)) {
			reached++
		}
	}
	return 2*reached > nodeCount
}

// learn advances n's commit index after delay d.
func (n *node) learn(index uint64, d time.Duration) {
	n.after(d, "heartbeat", "", func() {
		if index > n.known {
			n.known = index
			n.scheduleApply()
		}
	})
}

func (n *node) scheduleApply() {
	if n.applying || n.machine.Index() >= n.known {
		return
	}
	n.applying = true
	d := n.sim.between(20*time.Microsecond, 300*time.Microsecond)
	if n.sim.chance(20) { // an occasional stall
		d = n.sim.between(time.Millisecond, 400*time.Millisecond)
	}
	n.after(d, "apply", "", func() {
		n.applying = false
		if n.machine.Index() >= n.known { // a snapshot was installed meanwhile
			return
		}
		n.apply()
		n.scheduleApply()
	})
}

// apply applies the next entry and notifies its local proposers.
func (n *node) apply() {
	index := n.machine.Index() + 1
	e := n.sim.raft.at(index)
	results, err := n.machine.Apply(index, e.term, e.data)
	if err != nil {
		n.sim.fail("the log can be applied", "%s, index %d: %v", n.name, index, err)
		return
	}
	n.sim.tracef("index %d", index)
	n.sim.oracle.onApply(n, index, e, results)
	if e.leadership.node == n && e.leadership == n.leadership && !e.leadership.ended {
		for i, p := range e.proposals {
			if e.leadership.deposed && index > e.leadership.commitAtDeposal { // Raft has already failed the future
				p.done(fsm.Result{}, unknown)
			} else {
				p.done(results[i], applied)
			}
		}
	}
}

// takeSnapshot writes the state to disk and trims the log.
func (n *node) takeSnapshot() {
	if n.machine.Index() == n.snapIndex {
		return
	}
	n.snapshot, n.snapIndex = n.sim.snapshotOf(n.machine), n.machine.Index()
	n.sim.raft.trim()
}

func (sim *simulator) snapshotOf(m *fsm.Machine) []byte {
	var b bytes.Buffer
	if _, err := m.Snapshot().WriteTo(&b); err != nil {
		sim.fail("a snapshot can be written", "%v", err)
	}
	return b.Bytes()
}

// restored returns the state machine in a snapshot.
func (sim *simulator) restored(snapshot []byte) *fsm.Machine {
	if snapshot == nil {
		return fsm.New()
	}
	m, err := fsm.Restore(bytes.NewReader(snapshot))
	if err != nil {
		sim.fail("a snapshot can be restored", "%v", err)
		return fsm.New()
	}
	return m
}

// install installs another node's snapshot on a lagging follower.
func (n *node) install(from *node) {
	if !n.up || n.leadership != nil || from.snapIndex <= n.machine.Index() {
		return
	}
	n.machine = n.sim.restored(from.snapshot)
	n.snapshot, n.snapIndex = from.snapshot, from.snapIndex
	n.known = max(n.known, n.snapIndex)
	n.sim.counts["snapshots installed"]++
	n.sim.tracef("installs a snapshot of index %d", n.snapIndex)
}

// crash discards the volatile state.
func (n *node) crash() {
	n.up = false
	n.epoch++
	if n.leadership != nil {
		n.leadership.ended = true // without a response to any caller
	}
	n.leadership, n.hint, n.machine, n.applying, n.newest = nil, nil, nil, false, fsm.Attempt{}
	if n.sim.raft.leader == n {
		n.sim.raft.leader = nil
		n.sim.raft.scheduleElection(n.sim.between(100*time.Millisecond, 400*time.Millisecond))
	}
}

func (n *node) start() {
	n.up = true
	n.machine = n.sim.restored(n.snapshot)
	n.known = n.snapIndex
}

// establishRetry is the delay before a rejected barrier is proposed again.
const establishRetry = 50 * time.Millisecond

// establish starts a leadership and proposes its barrier.
func (n *node) establish(term uint64) {
	l := newLeadership(n, term)
	n.leadership = l
	barrier := &proposal{command: &fsmpb.Command{Kind: &fsmpb.Command_Establish{Establish: &fsmpb.Establish{
		ClusterId: clusterID, Node: &fsmpb.NodeAddress{Id: n.name, RpcAddress: n.name + ":1"},
	}}}}
	barrier.done = func(_ fsm.Result, f proposalResult) {
		switch {
		case f == applied && !l.ready:
			l.resume()
		case f == notApplied && !l.ended: // retry, like cluster.Replica
			l.after(establishRetry, "flush", "", func() { n.sim.raft.append(l, []*proposal{barrier}) })
		}
	}
	n.sim.raft.append(l, []*proposal{barrier})
	n.heartbeat(l)
	if early := n.sim.hasBug(NoBarrier) || n.sim.hasBug(OwnDecisionUsed); early && n.machine.Generation() > 0 {
		l.resume()
	}
}

const clusterID = "steps"

// heartbeat periodically sends the commit index to the followers and detects the loss of leadership.
func (n *node) heartbeat(l *leadership) {
	lost := 0
	var beat func()
	beat = func() {
		r := &n.sim.raft
		leads := r.leader == n && r.term == l.term
		if lost++; leads && n.majority() {
			lost = 0
		}
		switch {
		case l.ended || n.leadership != l:
			return
		case !leads && (r.leader != nil && n.connected(r.leader.addr) && n.sim.rng.IntN(3) == 0 || lost > 8):
			// It has seen the new term, or its lease has expired.
			n.sim.tracef("learns that it is deposed")
			l.end()
			n.leadership, n.hint = nil, r.leader
			return
		case leads && lost > 5:
			n.sim.tracef("lease ends")
			l.end()
			n.leadership, n.hint, r.leader = nil, nil, nil
			r.scheduleElection(n.sim.between(50*time.Millisecond, 300*time.Millisecond))
			return
		}
		for _, o := range n.sim.nodes {
			if leads && o != n && o.up && n.connected(o.addr) {
				o.hint = n
				if o.leadership == nil && o.known < r.committed {
					o.learn(r.committed, n.sim.delay())
				}
			}
		}
		n.sim.after(50*time.Millisecond, "heartbeat", n.name, "", beat)
	}
	n.sim.after(50*time.Millisecond, "heartbeat", n.name, "", beat)
}

package steps

import (
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// raft models the guarantees of a Raft log: committed entries keep their order forever, and a new leader keeps
// an arbitrary prefix of the uncommitted ones.
type raft struct {
	sim       *simulator
	base      uint64 // index before entries[0]
	entries   []entry
	committed uint64
	term      uint64
	termStart uint64 // index of the term's first entry
	leader    *node  // nil: none
	electing  bool
	busy      bool // a commit event is scheduled
}

type entry struct {
	term       uint64
	data       []byte
	leadership *leadership
	proposals  []*proposal
}

// proposal is one command with its proposer's callback.
type proposal struct {
	command *fsmpb.Command
	done    func(r fsm.Result, result proposalResult)
}

// proposalResult says whether a proposal was applied.
type proposalResult uint8

const (
	applied proposalResult = iota
	notApplied
	unknown
)

func (r *raft) last() uint64 { return r.base + uint64(len(r.entries)) }

func (r *raft) at(index uint64) *entry { return &r.entries[index-r.base-1] }

// append adds an entry for l. The entry is lost if l has been deposed.
func (r *raft) append(l *leadership, proposals []*proposal) {
	refuse := func() {
		l.after(r.sim.between(0, time.Millisecond), "flush", "", func() {
			for _, p := range proposals {
				p.done(fsm.Result{}, notApplied)
			}
		})
	}
	if r.leader != l.node || r.term != l.term {
		if r.sim.rng.IntN(2) == 0 { // Raft has already noticed
			refuse()
		}
		r.sim.tracef("into the log of a deposed leader")
		return
	}
	if r.sim.chance(r.sim.odds.refuse) { // as during a leadership transfer that fails
		r.sim.counts["entries refused"]++
		refuse()
		return
	}
	commands := make([][]byte, len(proposals))
	for i, p := range proposals {
		commands[i], _ = fsm.EncodeCommand(p.command) // only invalid UTF-8 fails
	}
	r.entries = append(r.entries, entry{
		term: l.term, data: fsm.EncodeEntry(l.term, l.node.wallClock(), commands), leadership: l, proposals: proposals,
	})
	r.sim.tracef("entry %d of term %d, %d commands", r.last(), l.term, len(proposals))
	r.scheduleCommit(r.sim.between(200*time.Microsecond, 2*time.Millisecond))
}

func (r *raft) scheduleCommit(d time.Duration) {
	if !r.busy {
		r.busy = true
		r.sim.after(d, "commit", "log", "", r.commit)
	}
}

// commit advances the commit index if the leader has a majority, but only to an entry of the current term.
func (r *raft) commit() {
	r.busy = false
	first := max(r.committed+1, r.termStart)
	if r.leader == nil || r.last() < first {
		return
	}
	if !r.leader.majority() {
		r.scheduleCommit(r.sim.between(10*time.Millisecond, 50*time.Millisecond))
		return
	}
	if r.sim.chance(30) { // lose the leader with entries in flight
		r.sim.depose()
		return
	}
	r.committed = first + r.sim.rng.Uint64N(r.last()-first+1)
	r.sim.tracef("up to %d", r.committed)
	r.leader.learn(r.committed, 0)
	for _, n := range r.sim.nodes {
		if n != r.leader && n.up && n.connected(r.leader.addr) {
			n.learn(r.committed, r.sim.delay())
		}
	}
	if r.committed < r.last() {
		r.scheduleCommit(r.sim.between(100*time.Microsecond, time.Millisecond))
	}
}

// elect makes n the leader of a new term and keeps the first kept uncommitted entries. The old leader is not
// notified.
func (r *raft) elect(n *node, kept uint64) {
	r.sim.counts["entries dropped"] += int(r.last() - r.committed - kept)
	r.entries = r.entries[:r.committed+kept-r.base]
	if r.leader != nil && r.leader.leadership != nil {
		r.leader.leadership.deposed, r.leader.leadership.commitAtDeposal = true, r.leader.known
	}
	r.term += 1 + r.sim.rng.Uint64N(2)
	r.leader, r.termStart = n, r.last()+1
	r.sim.tracef("leads term %d, keeps %d entries", r.term, kept)
	if n.leadership != nil {
		n.leadership.end()
	}
	n.hint = n
	n.establish(r.term)
}

// scheduleElection elects a leader after d unless there is a working one by then.
func (r *raft) scheduleElection(d time.Duration) {
	if r.electing {
		return
	}
	r.electing = true
	r.sim.after(d, "election", "log", "", func() {
		r.electing = false
		if works := r.leader != nil && r.leader.up && r.leader.majority(); !works && !r.electOne(nil) {
			r.scheduleElection(r.sim.between(50*time.Millisecond, 300*time.Millisecond))
		}
	})
}

// electOne elects a random node, other than except, that has a majority. It reports whether there was one.
func (r *raft) electOne(except *node) bool {
	first := r.sim.rng.IntN(nodeCount)
	for i := range nodeCount {
		n := r.sim.nodes[(first+i)%nodeCount]
		if n != except && n.up && n.majority() {
			r.elect(n, r.sim.rng.Uint64N(r.last()-r.committed+1))
			return true
		}
	}
	return false
}

// trim drops the entries that all nodes' snapshots cover.
func (r *raft) trim() {
	low := r.committed
	for _, n := range r.sim.nodes {
		low = min(low, n.snapIndex)
	}
	if low > r.base+256 {
		r.entries = append([]entry(nil), r.entries[low-r.base:]...)
		r.base = low
	}
}

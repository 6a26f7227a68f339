package steps

import (
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// replay drives a simulator by a schedule.
type replay struct {
	sim      *simulator
	client   *client // it is never working, so it does not retry
	deposed  *leadership
	next     int                 // the number of the next Submit
	named    map[int]fsm.Attempt // attempts by their numbers
	branches [2][2][]*pb.Branch  // by id and content
	no       [participantCount]bool

	impossible []string // moves that could not be made
	// before and after hold attemptStates at the end of the schedule and at quiescence.
	before, after []string
	results       []string // outcomes that the client received, in order
	violation     error
}

// Replay runs a schedule (see replay.do) in which each transaction has the given number of participants. It
// returns the decision on each attempt and the first violation, if any.
func Replay(participants int, schedule []string) (decisions []string, violation error) {
	x := replayMoves(Config{Seed: 1}, participants, schedule)
	for _, state := range x.after {
		decisions = append(decisions, strings.Fields(state)[0])
	}
	return decisions, x.violation
}

// ids are the transaction ids that schedules use.
var ids = [2]string{"t", "u"}

// replayMoves runs a schedule and skips impossible moves. Syncs, log appends and client calls happen
// immediately; timers fire and messages arrive only through moves. Afterwards it runs to quiescence with all
// checks.
func replayMoves(cfg Config, participants int, schedule []string) *replay {
	sim := newSimulator(cfg)
	x := &replay{sim: sim, client: &client{sim: sim, name: "c1"}, named: map[int]fsm.Attempt{}}
	x.violation = sim.runAndReport(func() {
		sim.odds = odds{keep: 1 << 20, keys: 1, timeout: time.Minute}
		sim.healing = true // no faults during setup
		sim.start()
		behind := func(n *node) bool { return n.machine.Index() < sim.raft.last() }
		for sim.leading() == nil || len(sim.leading().machine().Participants()) < participantCount || slices.ContainsFunc(sim.nodes, behind) {
			sim.step()
		}
		sim.healing, sim.manual = false, true
		x.contents(participants)
		for _, move := range schedule {
			if sim.err != nil || !x.do(move) {
				x.impossible = append(x.impossible, move)
			}
			x.drain()
		}
		x.before = x.attemptStates()
		if sim.err == nil {
			x.catchUp()
			sim.manual = false
			sim.quiesce()
		}
		x.after = x.attemptStates()
	}).Violation
	return x
}

// contents creates two contents per id. Different ids use different keys.
func (x *replay) contents(participants int) {
	for id := range x.branches {
		key := byte(2 * id)
		for i := range x.branches[id] {
			for _, p := range x.sim.participants[:participants] {
				payload := []byte{0, 0, key, 1}
				if i == 1 {
					payload = append(payload, 0, key+1, 1)
				}
				x.branches[id][i] = append(x.branches[id][i], &pb.Branch{Participant: p.name, Payload: payload})
			}
		}
	}
	x.sim.clients = append(x.sim.clients, x.client)
}

// drain runs the events that need no move.
func (x *replay) drain() {
	automatic := []string{"flush", "lazy", "synced", "verified", "client call", "client reply"}
	for x.sim.err == nil && x.pick(func(e *event) bool { return slices.Contains(automatic, e.kind) }) {
	}
}

// take removes and returns the earliest event that matches, or nil.
func (x *replay) take(matches func(*event) bool) (e *event) {
	if i := slices.IndexFunc(x.sim.queue, matches); i >= 0 {
		e = x.sim.queue[i]
		x.sim.queue = slices.Delete(x.sim.queue, i, i+1)
	}
	return e
}

// pick runs the earliest event that matches.
func (x *replay) pick(matches func(*event) bool) bool {
	e := x.take(matches)
	if e != nil {
		x.sim.run(*e)
	}
	return e != nil
}

// catchUp makes the deposed leader step down and all nodes apply the committed entries, because there may be no
// later entry to trigger that.
func (x *replay) catchUp() {
	x.notice()
	for _, n := range x.sim.nodes {
		x.applyUpTo(n, x.sim.raft.committed)
	}
}

func (x *replay) applyUpTo(n *node, index uint64) {
	for n.known = x.sim.raft.committed; n.machine.Index() < index; {
		n.apply()
	}
}

// attemptStates describes each attempt's decision and branches, in creation order.
func (x *replay) attemptStates() (list []string) {
	for _, a := range x.sim.made {
		s := "unknown"
		if l := x.sim.oracle.attempts[a]; l != nil {
			s = l.decision.String()
		}
		for _, p := range x.sim.participants[:len(x.branches[0][0])] {
			s += " " + x.branchOf(a, p)
		}
		list = append(list, s)
	}
	return list
}

// branchOf returns the state of an attempt's branch at p.
func (x *replay) branchOf(a fsm.Attempt, p *simParticipant) string {
	b := x.sim.oracle.branch(a, p)
	var held, refused bool
	for _, id := range ids {
		e := p.disk.get(id).entry
		held = held || e.Held != nil && e.Held.Attempt == a
		refused = refused || slices.ContainsFunc(e.Refused, func(r participant.Ref) bool { return r.Attempt == a })
	}
	switch {
	case held:
		return "prepared"
	case b != nil && b.committed > 0:
		return "committed"
	case b != nil && b.rolledBack, refused:
		return "refused"
	}
	return "none"
}

package steps

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// do performs one move of a schedule and reports whether it was possible. Attempts (A) are numbered in the order
// of their Submits; participants (P) and ids are numbered from 0.
//
//	submit A ID CONTENT   a client calls the leader; a resulting attempt gets number A
//	deposed A ID CONTENT  the same at the previous leader, which has not noticed that it is deposed
//	abort ID              a client aborts an id
//	elect KEEP            another node becomes leader and keeps KEEP uncommitted entries
//	notice                the deposed leader steps down
//	apply [COMMAND]       entries are committed and applied, up to the first with COMMAND
//	prepare A P           the request in flight arrives, or else a duplicate of an earlier one
//	commit A P, rollback A P
//	vote A P, ack A P     the response arrives at the leader
//	lose A P              the branch's messages in flight are lost
//	no P                  the participant's next vote is ABORTED
//	inquire P             the participant asks the leader about its prepared branches
//	drop P                the participant forgets the branches that the leader reports as finished
//	crash P               the participant crashes and restarts
//	deadline              the prepare budget expires
//	waive P               an operator gives up the participant's branch
//	forget                the leader forgets finished transactions
func (x *replay) do(move string) bool {
	word, rest, _ := strings.Cut(move, " ")
	var n [3]int
	for i, s := range strings.Fields(rest) {
		n[i], _ = strconv.Atoi(s) // COMMAND is not a number
	}
	l := x.sim.leading()
	switch word {
	case "submit":
		return x.submit(l, n[0], n[1], n[2])
	case "deposed":
		return x.deposed != nil && !x.deposed.ended && x.deposed.ready && x.submit(x.deposed, n[0], n[1], n[2])
	case "abort":
		return x.request(l, n[0], 0, true)
	case "elect":
		return x.elect(n[0])
	case "notice":
		return x.notice()
	case "apply":
		return x.apply(rest)
	case "prepare", "commit", "rollback":
		return x.deliver(twophase.Op(slices.Index(opNames[:], word)), n[0], n[1])
	case "vote", "ack":
		return x.respond(l, n[0], n[1], word == "vote")
	case "lose":
		return x.lose(n[0], n[1])
	case "no":
		x.no[n[0]] = true
		return true
	case "inquire", "drop":
		return x.sendInquiry(l, x.sim.participants[n[0]], word == "drop")
	case "crash":
		x.sim.participants[n[0]].crash()
		x.sim.participants[n[0]].start()
		return true
	case "deadline":
		return x.deadline(l)
	case "waive":
		return x.sim.giveUp(x.sim.participants[n[0]])
	case "forget":
		return x.forget(l)
	}
	panic(fmt.Sprintf("unknown move %q", move))
}

func (x *replay) submit(l *leadership, attempt, id, content int) bool {
	made := len(x.sim.made)
	if !x.request(l, id, content, false) {
		return false
	}
	number := max(x.next, attempt)
	if x.next = number + 1; len(x.sim.made) > made {
		x.named[number] = x.sim.made[made]
	}
	return true
}

func (x *replay) request(l *leadership, id, content int, abort bool) bool {
	if l == nil {
		return false
	}
	c := x.client
	c.job++
	c.began = x.sim.oracle.leaderIndex
	req := &pb.SubmitRequest{Id: &ids[id&1], Branches: x.branches[id&1][content&1], Timeout: durationpb.New(time.Minute)}
	r := new(c.newRequest(req))
	r.abort = abort
	r.onResult = func(rec *fsm.Txn) {
		if r.onResult = nil; rec.State.Decided() {
			x.results = append(x.results, rec.State.String())
		}
	}
	l.node.serve(r)
	return true
}

func (x *replay) elect(keep int) bool {
	r := &x.sim.raft
	old := r.leader
	for i := range nodeCount {
		if n := x.sim.nodes[(old.addr+1+i)%nodeCount]; n != old && n.leadership == nil {
			x.deposed = old.leadership
			r.elect(n, min(uint64(max(keep, 0)), r.last()-r.committed))
			return true
		}
	}
	return false
}

func (x *replay) notice() bool {
	l := x.deposed
	if l == nil || l.ended {
		return false
	}
	l.end()
	l.node.leadership, l.node.hint = nil, x.sim.raft.leader
	return true
}

func (x *replay) apply(name string) bool {
	r := &x.sim.raft
	for index := r.leader.machine.Index() + 1; index <= r.last(); index++ {
		if slices.ContainsFunc(r.at(index).proposals, func(p *proposal) bool { return name == "" || commandName(p.command) == name }) {
			for r.leader.machine.Index() < index {
				x.applyOne()
			}
			return true
		}
	}
	return false
}

// commandName returns the name by which schedules refer to c.
func commandName(c *fsmpb.Command) string {
	switch {
	case c.GetEstablish() != nil:
		return "barrier"
	case c.GetDecide().GetCommit():
		return "commit"
	case c.GetDecide() != nil:
		return "abort"
	}
	m := c.ProtoReflect()
	return string(m.WhichOneof(m.Descriptor().Oneofs().ByName("kind")).Name()) // begin, finish, forget, …
}

// applyOne commits the next entry and lets the leader and its followers apply it.
func (x *replay) applyOne() {
	r := &x.sim.raft
	index := r.leader.machine.Index() + 1
	r.committed = max(r.committed, index, r.termStart)
	for _, n := range slices.Concat([]*node{r.leader}, x.sim.nodes) {
		if n == r.leader || n.leadership == nil {
			x.applyUpTo(n, index)
		}
	}
}

func (x *replay) deliver(op twophase.Op, attempt, participant int) bool {
	is := x.calls(attempt, participant, func(c *call) bool { return c.op == op })
	if x.no[participant] && op == twophase.Prepare { // vote ABORTED without preparing
		c := x.sent(func(c *call) bool { return is(c) && !c.ended })
		if c == nil {
			return false
		}
		x.no[participant] = false
		c.reply(response{vote: fsm.VoteAborted, reason: &fsm.Reason{Participant: c.participant.name}})
		return true
	}
	return x.pick(func(e *event) bool { return e.kind == "request" && is(e.call) }) || x.deliverAgain(is)
}

// calls returns a predicate for the calls of an attempt to a participant that satisfy also.
func (x *replay) calls(attempt, participant int, also func(*call) bool) func(*call) bool {
	a, known := x.named[attempt]
	return func(c *call) bool {
		return c != nil && known && c.participant == x.sim.participants[participant] && c.work.Attempt == a && also(c)
	}
}

// sent returns the last matching call, or nil.
func (x *replay) sent(matches func(*call) bool) *call {
	for _, c := range slices.Backward(x.sim.archive) {
		if matches(c) {
			return c
		}
	}
	return nil
}

// deliverAgain delivers a copy of the last call that matches.
func (x *replay) deliverAgain(matches func(*call) bool) bool {
	c := x.sent(matches)
	if c != nil {
		x.sim.run(c.arrival())
	}
	return c != nil
}

// respond delivers a response to the leader. If none is in flight, it first delivers the pending request.
func (x *replay) respond(l *leadership, attempt, participant int, vote bool) bool {
	is := x.calls(attempt, participant, func(c *call) bool { return !c.ended && c.l == l && (c.op == twophase.Prepare) == vote })
	reply := func(e *event) bool { return e.kind == "reply" && is(e.call) }
	if x.pick(reply) {
		return true
	}
	if !x.deliverAgain(is) {
		return false
	}
	x.drain()
	return x.pick(reply)
}

func (x *replay) lose(attempt, participant int) (lost bool) {
	is := x.calls(attempt, participant, func(*call) bool { return true })
	for {
		e := x.take(func(e *event) bool { return is(e.call) })
		if e == nil {
			return lost
		}
		e.call.failAfter(0, errBroken)
		lost = true
	}
}

// sendInquiry runs one inquiry of p at the leader, about its prepared or its finished branches.
func (x *replay) sendInquiry(l *leadership, p *simParticipant, finished bool) bool {
	var refs []participant.Ref
	for _, r := range p.disk.heldRecords() {
		refs = append(refs, r.ref())
	}
	if finished {
		refs = p.disk.finished(64)
	}
	if l == nil || len(refs) == 0 {
		return false
	}
	if nodes := []*node{l.node}; finished {
		p.inquireFinished(nodes, refs)
	} else {
		p.inquireOutcomes(nodes, refs, func() {})
	}
	for _, kind := range []string{"inquiry", "verified", "inquiry reply"} {
		x.pick(func(e *event) bool { return e.kind == kind })
	}
	return true
}

func (x *replay) deadline(l *leadership) bool {
	if l == nil || len(l.order) == 0 {
		return false
	}
	l.node.skew += 2 * time.Minute
	for _, tx := range slices.Clone(l.order) {
		tx.post(func() []twophase.Effect { return tx.driver.OnTime(l.now()) })
	}
	return true
}

// forget proposes a Forget. If a transaction needs an operator, it acknowledges that one instead.
func (x *replay) forget(l *leadership) bool {
	if l == nil || l.machine().FinishedCount() == 0 {
		return false
	}
	if waiting := l.machine().NeedsOperator(); len(waiting) > 0 {
		l.resolve(&fsmpb.Resolve{Id: waiting[0], Acknowledge: true})
	} else {
		l.forget(0)
	}
	return true
}

package steps

import (
	"cmp"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	inquireEvery   = 100 * time.Millisecond
	inquiryTimeout = 500 * time.Millisecond
)

// inquire periodically asks about every branch that is due (P7).
func (p *simParticipant) inquire() {
	p.after(inquireEvery, "inquire", "", p.inquire)
	if p.inquiring {
		return
	}
	now := p.now()
	if p.inDoubt.RescanRequested() || p.sim.rng.IntN(50) == 0 {
		var held []participant.PreparedBranch
		for _, r := range p.disk.heldRecords() {
			held = append(held, participant.PreparedBranch{Ref: r.ref(), Priority: r.entry.Held.Priority})
		}
		p.inDoubt.StartRescan()
		p.inDoubt.FinishRescan(held, now, now)
	}
	refs := p.inDoubt.Due(now)
	slices.SortFunc(refs, func(a, b participant.Ref) int { // keeps the run deterministic
		return cmp.Or(a.Attempt.Compare(b.Attempt), cmp.Compare(a.ID, b.ID))
	})
	if len(refs) > 0 {
		p.inquiring = true
		p.inquireOutcomes(p.sim.nodes, refs, func() { p.inquiring = false })
	}
}

// applyOutcome acts on the cluster's response about one branch.
func (p *simParticipant) applyOutcome(ref participant.Ref, answer pb.BranchOutcome_Answer) {
	p.sim.counts["inquiry "+answer.String()]++
	p.sim.tracef("inquiry about %s returns %s for %s", ref.ID, answer, ref.Attempt)
	r := participant.NextStep(answer)
	p.inDoubt.Postpone(ref, p.now(), r, 0.75+p.sim.rng.Float64()/4)
	op := twophase.Op(0)
	switch {
	case r.Commit:
		op = twophase.Commit
	case r.Rollback, answer == 0 && p.sim.hasBug(DecidesAlone):
		op = twophase.Rollback
	default:
		return
	}
	p.sim.tracef("%s of %s by inquiry", opNames[op], ref.Attempt)
	p.enqueue(&job{op: op, work: participant.Work{Ref: ref}})
}

// scheduleForget periodically removes finished branches from the journal (P8).
func (p *simParticipant) scheduleForget() {
	p.after(p.sim.between(forgetEvery/2, forgetEvery), "forget", "", func() {
		p.scheduleForget()
		refs := p.disk.finished(64)
		if len(refs) == 0 {
			return
		}
		if p.rounds++; p.rounds%2 == 0 { // only every other round, so that inquiries are exercised too
			finished := slices.DeleteFunc(slices.Clone(refs), func(r participant.Ref) bool { return !r.Attempt.Less(p.finishedBelow) })
			if len(finished) > 0 {
				p.sim.counts["finished according to a fence"] += len(finished)
				p.forget(p.finishedBelow, finished)
				return
			}
		}
		p.inquireFinished(p.sim.nodes, refs)
	})
}

// forget raises the floor and removes finished branches below it.
func (p *simParticipant) forget(floor rpc.Attempt, drop []participant.Ref) {
	if len(drop) == 0 {
		return
	}
	raise(&p.floor, floor) // before the write: no Prepare below it may pass meanwhile
	p.write(func() { p.disk.forget(p.floor, drop) }, func() {})
}

// sendInquiry queries nodes concurrently, like participant.Server. It passes each response to handle, and calls
// done when handle returns true or all nodes have responded or timed out.
func (p *simParticipant) sendInquiry(nodes []*node, refs []participant.Ref, finished bool, handle func(*pb.OutcomesResponse) (enough bool), done func()) {
	req := &pb.OutcomesRequest{ClusterId: clusterID, Participant: p.name, Finished: finished}
	for _, r := range refs {
		req.Branches = append(req.Branches, r.Proto(p.name))
	}
	sim, epoch, waiting, ended := p.sim, p.epoch, len(nodes), false
	for _, n := range nodes {
		received := false
		receive := func(resp *pb.OutcomesResponse) { // nil on timeout
			if received || ended || p.epoch != epoch {
				return
			}
			received = true
			waiting--
			if ended = resp != nil && handle(resp) || waiting == 0; ended {
				done()
			}
		}
		p.send(n.addr, event{kind: "inquiry", actor: n.name, do: func() {
			if !n.up {
				return
			}
			n.outcomes(req, func(resp *pb.OutcomesResponse) {
				n.send(p.addr, event{kind: "inquiry reply", actor: p.name, do: func() { receive(resp) }})
			})
		}})
		sim.after(inquiryTimeout, "inquiry ends", p.name, "", func() { receive(nil) })
	}
}

// inquireOutcomes requests the decisions on refs and applies them.
func (p *simParticipant) inquireOutcomes(nodes []*node, refs []participant.Ref, done func()) {
	answers := map[participant.Ref]pb.BranchOutcome_Answer{}
	p.sendInquiry(nodes, refs, false, func(resp *pb.OutcomesResponse) bool {
		for _, o := range resp.GetOutcomes() {
			ref := participant.RefFrom(o.GetBranch())
			if a := answers[ref]; a != pb.BranchOutcome_COMMIT && a != pb.BranchOutcome_ABORT && o.GetAnswer() != 0 {
				answers[ref] = o.GetAnswer()
			}
		}
		return len(answers) == len(refs)
	}, func() {
		for _, ref := range refs {
			p.applyOutcome(ref, answers[ref])
		}
		done()
	})
}

// inquireFinished asks a leader which of refs are finished, and forgets those.
func (p *simParticipant) inquireFinished(nodes []*node, refs []participant.Ref) {
	p.sendInquiry(nodes, refs, true, func(resp *pb.OutcomesResponse) bool {
		if !resp.GetLeader() {
			return false
		}
		floor := rpc.AttemptFrom(resp.GetFloor())
		var drop []participant.Ref
		for _, o := range resp.GetOutcomes() {
			if ref := participant.RefFrom(o.GetBranch()); o.GetFinished() && ref.Attempt.Less(floor) {
				drop = append(drop, ref)
			}
		}
		p.forget(floor, drop)
		return true
	}, func() {})
}

// outcomes serves an inquiry and passes the response to then, or nil if this node cannot answer.
func (n *node) outcomes(req *pb.OutcomesRequest, then func(*pb.OutcomesResponse)) {
	l := n.leadership
	switch epoch := n.epoch; {
	case l == nil || !l.ready || l.ended:
		then(n.outcomesBy(nil, req))
	case n.sim.hasBug(HigherTermAnswered):
		then(n.outcomesBy(l, req))
	default:
		l.verify(func(ok bool) {
			if !ok {
				l = nil
			}
			if n.epoch == epoch {
				then(n.outcomesBy(l, req))
			}
		})
	}
}

// outcomesBy returns the response of a verified leadership, or that of a follower if l is nil.
func (n *node) outcomesBy(l *leadership, req *pb.OutcomesRequest) *pb.OutcomesResponse {
	out := &pb.OutcomesResponse{}
	if l != nil {
		out.Leader, out.Term = true, l.term
		out.Floor = rpc.AttemptProto(l.attempts.Floor())
	}
	for _, b := range req.GetBranches() {
		var v twophase.LeaderView
		if l != nil {
			v = l.view(rpc.AttemptFrom(b.GetAttempt()))
		}
		o := twophase.Outcome(n.machine, b, req.GetParticipant(), l != nil, v)
		n.sim.oracle.onOutcome(n, req, o)
		out.Outcomes = append(out.Outcomes, o)
	}
	known := func(o *pb.BranchOutcome) bool { return o.GetAnswer() != pb.BranchOutcome_ANSWER_UNSPECIFIED }
	if l == nil && len(out.GetOutcomes()) > 0 && !slices.ContainsFunc(out.GetOutcomes(), known) {
		return nil
	}
	return out
}

// view returns the leader's view of an attempt.
func (l *leadership) view(a fsm.Attempt) twophase.LeaderView {
	if l.sim.hasBug(HigherTermAnswered) && a.Term > l.term {
		never := twophase.NewAttempts(fsm.Attempt{Generation: a.Generation, Term: a.Term + 1}, nil)
		return never.View(a)
	}
	return l.attempts.View(a)
}

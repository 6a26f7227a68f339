package steps

import (
	"cmp"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	inquireEvery   = 100 * time.Millisecond
	inquiryTimeout = 500 * time.Millisecond
)

// scheduleInquiry runs inquire periodically.
func (p *simParticipant) scheduleInquiry() {
	p.after(inquireEvery, "inquire", "", func() {
		p.scheduleInquiry()
		p.inquire()
	})
}

// inquire asks about every branch that is due (P7).
func (p *simParticipant) inquire() {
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
	p.settle(&job{p: p, op: op, work: participant.Work{Ref: ref}})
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
	p.raiseFloor(floor) // before the write: no Prepare below it may pass meanwhile
	p.write(write{apply: func() { p.disk.forget(p.floor, drop) }, synced: func() {}})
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
		sim.network.send(p.addr(), n.addr(), event{kind: "inquiry", actor: n.name, do: func() {
			if !n.up {
				return
			}
			n.outcomes(req, func(resp *pb.OutcomesResponse) {
				sim.network.send(n.addr(), p.addr(), event{kind: "inquiry reply", actor: p.name, do: func() { receive(resp) }})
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

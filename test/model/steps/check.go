package steps

import (
	"maps"
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/history"
)

// This file has the oracle's checks of branches, responses and the final state.

// onSend checks that a node sends Commit or Rollback only after it has applied the decision (P1).
func (t *oracle) onSend(n *node, c *call) {
	rec := n.machine.Txn(c.work.ID)
	switch {
	case rec == nil || rec.Attempt != c.work.Attempt:
		// A deposed leader's state may have moved past the record.
		if h := t.attempts[c.work.Attempt]; h == nil || h.decision == undecided || (h.decision == committed) != (c.op == twophase.Commit) {
			t.sim.fail("P1 log first", "%s of %s sent by %s, which has no such record", opNames[c.op], c.work.Attempt, n.name)
		}
	case !rec.State.Decided() || rec.State.Commit() != (c.op == twophase.Commit):
		t.sim.fail("P1 log first", "%s of %s sent by %s in state %s", opNames[c.op], c.work.Attempt, n.name, rec.State)
	}
}

// onPrepare checks a PREPARED vote. The attempt's Begin may be in flight or lost (P2).
func (t *oracle) onPrepare(p *simParticipant, ref participant.Ref) {
	id, known := t.ids[ref.Attempt]
	t.ids[ref.Attempt] = ref.ID
	b := t.branch(ref.Attempt, p)
	switch {
	case known && id != ref.ID:
		t.sim.fail("P3 an attempt belongs to one transaction", "%s is prepared at %s for %s, and was for %s", ref.Attempt, p.name, ref.ID, id)
	case b == nil && t.ended[branchKey{ref.Attempt, p}]:
		t.sim.fail("P6 a branch runs once", "%s of %s is prepared at %s, where it was rolled back since it never began", ref.Attempt, ref.ID, p.name)
	case b == nil:
		t.sim.counts["prepared ahead of its begin"]++
	case b.exempt():
	case b.committed > 0 || b.rolledBack:
		t.sim.fail("P6 a branch runs once", "%s of %s is prepared at %s after it was settled", ref.Attempt, ref.ID, p.name)
	}
}

// onSettle checks the commit or rollback of a branch. Only a rollback may come before the Prepare.
func (t *oracle) onSettle(p *simParticipant, ref participant.Ref, commit bool) {
	h, b := t.attempts[ref.Attempt], t.branch(ref.Attempt, p)
	switch {
	case b == nil && commit:
		t.sim.fail("P1 log first", "%s of %s commits at %s and never began", ref.Attempt, ref.ID, p.name)
	case b == nil:
		t.never[ref.Attempt], t.ended[branchKey{ref.Attempt, p}] = true, true
	case commit:
		if b.committed++; b.committed > 1 {
			t.sim.fail("P6 a branch commits once", "%s of %s at %s", ref.Attempt, ref.ID, p.name)
		}
		if h.decision != committed {
			t.sim.fail("atomicity", "%s of %s commits at %s, but the decision is %s", ref.Attempt, ref.ID, p.name, h.decision)
		}
	default:
		b.rolledBack = true
		if h.decision != aborted && b.vote != fsm.VoteReadOnly {
			t.sim.fail("atomicity", "%s of %s rolls back at %s, but the decision is %s", ref.Attempt, ref.ID, p.name, h.decision)
		}
	}
}

// onAck checks that an acknowledged Commit is durable.
func (t *oracle) onAck(p *simParticipant, c *call, a response) {
	b := t.branch(c.work.Attempt, p)
	if b == nil || b.exempt() || a.settled != fsm.SettledDone || c.op != twophase.Commit {
		return
	}
	if b.committed == 0 {
		t.sim.fail("P5 acknowledged means durable", "%s of %s at %s", c.work.Attempt, c.work.ID, p.name)
	}
}

// onOutcome checks the response to an inquiry.
func (t *oracle) onOutcome(n *node, req *pb.OutcomesRequest, o *pb.BranchOutcome) {
	ref := participant.RefFrom(o.GetBranch())
	p := t.sim.participant(req.GetParticipant())
	h, b := t.attempts[ref.Attempt], t.branch(ref.Attempt, p)
	if o.GetFinished() && h != nil && !h.finished {
		t.sim.fail("P8 finished means acknowledged", "%s reports the unfinished %s as finished", n.name, ref.Attempt)
	}
	switch o.GetAnswer() {
	case pb.BranchOutcome_COMMIT:
		if b == nil || h.decision != committed {
			t.sim.fail("P7 inquiry", "%s returns COMMIT for %s, which has no committed branch here", n.name, ref.Attempt)
		}
	case pb.BranchOutcome_ABORT:
		switch {
		case h == nil:
			t.never[ref.Attempt] = true
		case h.decision != aborted && b.vote != fsm.VoteReadOnly:
			t.sim.fail("P7 inquiry", "%s returns ABORT for %s, but the decision is %s", n.name, ref.Attempt, h.decision)
		}
	case pb.BranchOutcome_FORGOTTEN:
		if p.disk.holds(ref) && !b.exempt() {
			t.sim.fail("P7 no prepared branch is forgotten", "%s of %s at %s", ref.Attempt, ref.ID, p.name)
		}
	case pb.BranchOutcome_MISMATCH:
		if b != nil && b.digest == ref.Digest {
			t.sim.fail("P7 inquiry", "%s returns MISMATCH for %s", n.name, ref.Attempt)
		}
	case pb.BranchOutcome_WAIT, pb.BranchOutcome_ANSWER_UNSPECIFIED:
	}
}

// onReply checks a response that a node sends to a client.
func (t *oracle) onReply(n *node, r *request, rec *fsm.Txn) {
	if rec.Refused {
		return
	}
	h := t.attempts[rec.Attempt]
	if rec.OutcomeOnly {
		h = t.attemptOf(rec)
	}
	d := decisionOf(rec)
	switch {
	case h == nil || d == undecided || h.decision != d:
		t.sim.fail("P10 responses are correct", "%s returns %s for %s of %s", n.name, rec.State, rec.Attempt, rec.ID)
	case !r.abort && h.digest != r.content:
		t.sim.fail("P10 responses are correct", "%s has different content", rec.Attempt)
	case h.forgotten && r.job == r.client.job && h.forgetIndex <= r.client.began:
		t.sim.fail("P10 no stale outcome", "%s of %s was forgotten before the client asked", rec.Attempt, rec.ID)
	case rec.State.Finished() && d == committed:
		for i := range h.branches {
			if b := &h.branches[i]; b.vote == fsm.VotePrepared && b.committed == 0 && !b.exempt() {
				t.sim.fail("P8 completed means applied", "%s of %s at %s", rec.Attempt, rec.ID, b.participant.name)
			}
		}
	}
}

// onReported checks an outcome that a client has received, or that a Refuse has logged.
func (t *oracle) onReported(id string, commit bool) {
	if o := t.fresh[id]; o != nil {
		if o.gotAbort = o.gotAbort || !commit; commit != (o.commits > 0) {
			t.sim.fail("P10 responses are correct", "%s was reported with commit=%t, and committed %d times", id, commit, o.commits)
		}
	}
}

// checkEnd checks atomicity, serializability and equal replicas once the run is quiescent.
func (t *oracle) checkEnd() {
	sim := t.sim
	for _, h := range t.order {
		for i := range h.branches {
			b := &h.branches[i]
			want := 0
			if h.decision == committed && b.vote == fsm.VotePrepared {
				want = 1
			}
			if b.committed != want && !b.exempt() {
				sim.fail("atomicity", "%s of %s is %s, and committed %d times at %s", h.attempt, h.id, h.decision, b.committed, b.participant.name)
			}
		}
	}
	t.checkLists()
	for _, n := range sim.nodes {
		t.compare(n, sim.raft.last())
	}
}

// checkLists checks that each list contains only committed writers, each once, and that the history is
// serializable (P13).
func (t *oracle) checkLists() {
	sim := t.sim
	txns := map[fsm.Attempt]*history.Txn{}
	for _, h := range t.order {
		txns[h.attempt] = &history.Txn{ID: h.attempt.String(), Outcome: history.Committed}
	}
	read := func(txn *history.Txn, p *simParticipant, key uint16, length int) {
		list := make([]int64, length)
		for i := range list {
			list[i] = int64(i)
		}
		txn.Ops = append(txn.Ops, history.Op{Key: p.name + keyNames[key], List: list})
	}
	for _, r := range t.reads {
		read(txns[r.attempt], r.participant, r.key, r.seen)
	}
	end := &history.Txn{ID: "final read", Outcome: history.Committed, Call: 1, Return: 1}
	for _, p := range sim.participants {
		for key, list := range p.disk.data {
			for i, a := range list {
				if b := t.branch(a, p); b == nil || b.committed != 1 || slices.Contains(list[:i], a) {
					sim.fail("only committed data", "%s is in the list of %s at %s", a, keyNames[key], p.name)
					return
				}
				txns[a].Ops = append(txns[a].Ops, history.Op{Key: p.name + keyNames[key], Append: true, Value: int64(i)})
			}
			read(end, p, key, len(list))
		}
	}
	found := history.CheckLists(slices.AppendSeq([]*history.Txn{end}, maps.Values(txns)))
	if len(found.Anomalies) > 0 && !t.byHand { // manual settlement breaks isolation
		sim.fail("P13 isolation", "%s", found.Anomalies[0])
	}
}

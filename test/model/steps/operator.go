package steps

import (
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/participant"
)

// leading returns the current leadership if it is past its barrier, or nil.
func (sim *simulator) leading() *leadership {
	if n := sim.raft.leader; n != nil && n.leadership != nil && n.leadership.ready && !n.leadership.ended {
		return n.leadership
	}
	return nil
}

// register periodically registers missing or removed participants and acknowledges finished transactions that
// need an operator.
func (sim *simulator) register() {
	sim.after(20*time.Millisecond, "operator", "op", "", func() {
		sim.register()
		l := sim.leading()
		if l == nil {
			return
		}
		for _, p := range sim.participants {
			if known := l.machine().Participant(p.name); known == nil || known.State == fsm.ParticipantRemoved {
				c := &fsmpb.RegisterParticipant{Name: p.name, Endpoints: []string{p.name + ":1"}, Kind: "kv", Incarnation: p.incarnation()}
				l.propose(&fsmpb.Command{Kind: &fsmpb.Command_RegisterParticipant{RegisterParticipant: c}}, ignore)
			}
		}
		for _, id := range l.machine().NeedsOperator() {
			if l.machine().Txn(id).State.Finished() {
				l.resolve(&fsmpb.Resolve{Id: id, Acknowledge: true})
			}
		}
	})
}

func ignore(fsm.Result, proposalResult) {}

func (l *leadership) resolve(c *fsmpb.Resolve) {
	c.Operator = "op"
	l.propose(&fsmpb.Command{Kind: &fsmpb.Command_Resolve{Resolve: c}}, func(fsm.Result, proposalResult) {
		if tx := l.transactions[c.GetId()]; tx != nil {
			tx.reread()
		}
	})
}

// operate performs random emergency actions of an operator.
func (sim *simulator) operate() {
	if sim.odds.operator == 0 {
		return
	}
	sim.after(sim.between(0, 2*sim.odds.operator), "operator", "op", "", func() {
		if sim.healing {
			return
		}
		sim.operate()
		p := sim.anyParticipant()
		switch sim.rng.IntN(16) {
		case 0, 1, 2, 3:
			if held := p.disk.heldRecords(); p.up && len(held) > 0 {
				p.settleByHand(held[sim.rng.IntN(len(held))].ref(), sim.rng.IntN(2) == 0, sim.rng.IntN(2) == 0)
			}
		case 4:
			if l := sim.leading(); l != nil {
				sim.counts["participants removed"]++
				sim.tracef("removes %s", p.name)
				c := &fsmpb.RemoveParticipant{Name: p.name}
				l.propose(&fsmpb.Command{Kind: &fsmpb.Command_RemoveParticipant{RemoveParticipant: c}}, ignore)
			}
		default:
			sim.giveUp(p)
		}
	})
}

// giveUp waives a branch of p that is decided and not delivered.
func (sim *simulator) giveUp(p *simParticipant) bool {
	l := sim.leading()
	if l == nil {
		return false
	}
	for _, t := range l.machine().Unfinished() {
		if i := t.BranchOf(p.name); i >= 0 && t.Owes(i) {
			sim.counts["given up"]++
			sim.tracef("gives up %s of %s", p.name, t.ID)
			for _, tried := range sim.oracle.order { // the branch may still belong to an earlier attempt
				if tried.id == t.ID && !tried.forgotten {
					sim.oracle.branch(tried.attempt, p).gaveUp = true
				}
			}
			l.resolve(&fsmpb.Resolve{Id: t.ID, GiveUp: []string{p.name}})
			return true
		}
	}
	return false
}

// settleByHand commits or rolls back a prepared branch, bypassing the protocol. A rollback leaves a journal record
// only if recorded is true.
func (p *simParticipant) settleByHand(ref participant.Ref, commits, recorded bool) {
	b := p.sim.oracle.branch(ref.Attempt, p)
	if b == nil || p.busy[ref.ID] != nil {
		return
	}
	p.sim.counts["settled by hand"]++
	b.byHand, p.sim.oracle.byHand = true, true
	keys, e := p.disk.get(ref.ID).keys, p.disk.get(ref.ID).entry
	op := twophase.Rollback
	if commits {
		op = twophase.Commit
		b.committed++
		p.append(ref, keys)
		p.disk.put(ref.ID, e.OnCommit(ref).Entry, keys)
	} else if recorded {
		p.disk.put(ref.ID, e.OnRollback(ref).Entry, nil)
	} else {
		e.Held = nil
		p.disk.put(ref.ID, e, nil)
	}
	p.sim.tracef("%s: %s of %s by hand", p.name, opNames[op], ref.Attempt)
	p.locks.Release(p.held[ref.ID])
	delete(p.held, ref.ID)
	p.inDoubt.RequestRescan()
	p.poll()
}

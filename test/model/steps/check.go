package steps

import (
	"bytes"
	"maps"
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/history"
)

// checkEnd checks atomicity, serializability and equal replicas once the run is quiescent.
func (sim *simulator) checkEnd() {
	for _, h := range sim.oracle.order {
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
	sim.checkLists()
	sim.checkStates()
}

func (sim *simulator) checkStates() {
	first := sim.snapshotOf(sim.nodes[0].machine)
	for _, n := range sim.nodes[1:] {
		if !bytes.Equal(first, sim.snapshotOf(n.machine)) {
			sim.fail("equal states at equal index", "%s differs from %s at the end", n.name, sim.nodes[0].name)
		}
	}
}

// checkLists checks that each list contains only committed writers, each once, and that the history is
// serializable (P13).
func (sim *simulator) checkLists() {
	txns := map[fsm.Attempt]*history.Txn{}
	for _, h := range sim.oracle.order {
		txns[h.attempt] = &history.Txn{ID: h.attempt.String(), Outcome: history.Committed}
	}
	read := func(t *history.Txn, p *simParticipant, key uint16, length int) {
		list := make([]int64, length)
		for i := range list {
			list[i] = int64(i)
		}
		t.Ops = append(t.Ops, history.Op{Key: p.name + keyNames[key], List: list})
	}
	for _, r := range sim.oracle.reads {
		read(txns[r.attempt], r.participant, r.key, r.seen)
	}
	end := &history.Txn{ID: "final read", Outcome: history.Committed, Call: 1, Return: 1}
	for _, p := range sim.participants {
		for key, list := range p.disk.data {
			for i, a := range list {
				if b := sim.oracle.branch(a, p); b == nil || b.committed != 1 || slices.Contains(list[:i], a) {
					sim.fail("only committed data", "%s is in the list of %s at %s", a, keyNames[key], p.name)
					return
				}
				txns[a].Ops = append(txns[a].Ops, history.Op{Key: p.name + keyNames[key], Append: true, Value: int64(i)})
			}
			read(end, p, key, len(list))
		}
	}
	found := history.CheckLists(slices.AppendSeq([]*history.Txn{end}, maps.Values(txns)))
	if len(found.Anomalies) > 0 && sim.oracle.byHand == 0 { // manual settlement breaks isolation
		sim.fail("P13 isolation", "%s", found.Anomalies[0])
	}
}

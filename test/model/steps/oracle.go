package steps

import (
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// oracle records what actually happened and checks each event against it.
type oracle struct {
	sim         *simulator
	index       uint64 // of the last entry that any node has applied
	leaderIndex uint64 // of the last entry that a leader has applied
	attempts    map[fsm.Attempt]*attemptHistory
	order       []*attemptHistory
	never       map[fsm.Attempt]bool // attempts reported as never begun
	ended       map[branchKey]bool   // branches rolled back for that reason
	ids         map[fsm.Attempt]string
	fresh       map[string]*freshID // ids that only one client uses, with since
	hashes      map[uint64]string   // of the state, at sampled indexes
	byHand      bool                // an operator has settled a branch in the database
	reads       []listRead
}

// decision is the logged decision on an attempt.
type decision uint8

const (
	undecided decision = iota
	committed
	aborted
)

func (d decision) String() string { return [...]string{"undecided", "COMMIT", "ABORT"}[d] }

func decisionOf(rec *fsm.Txn) decision {
	switch {
	case !rec.State.Decided():
		return undecided
	case rec.State.Commit():
		return committed
	}
	return aborted
}

// attemptHistory is the oracle's record of an attempt that began.
type attemptHistory struct {
	id          string
	attempt     fsm.Attempt
	digest      fsm.Digest
	decision    decision
	finished    bool
	forgotten   bool
	finish      uint64 // the index of its Finish
	forgetIndex uint64 // the index of its Forget
	branches    []branch
}

type branch struct {
	participant *simParticipant
	digest      fsm.Digest
	vote        fsm.Vote
	committed   int
	rolledBack  bool
	byHand      bool // an operator settled it in the database
	gaveUp      bool // an operator gave it up
}

// exempt reports whether an operator's action exempts the branch from the checks.
func (b *branch) exempt() bool { return b.byHand || b.gaveUp }

// branchKey identifies an attempt's branch at one participant.
type branchKey struct {
	attempt fsm.Attempt
	at      *simParticipant
}

// freshID is the oracle's record of an id that is used only once.
type freshID struct {
	commits  int
	gotAbort bool // a client received ABORT, or a Refuse was logged
}

// listRead is a committed read and the length of the list it saw.
type listRead struct {
	participant *simParticipant
	attempt     fsm.Attempt
	key         uint16
	seen        int
}

func newOracle(sim *simulator) *oracle {
	return &oracle{
		sim:      sim,
		attempts: map[fsm.Attempt]*attemptHistory{}, never: map[fsm.Attempt]bool{}, ended: map[branchKey]bool{}, ids: map[fsm.Attempt]string{},
		fresh: map[string]*freshID{}, hashes: map[uint64]string{},
	}
}

const (
	hashEvery    = 128
	restoreEvery = 512
)

// onApply checks an entry that a node has applied.
func (t *oracle) onApply(n *node, index uint64, e *entry, results []fsm.Result) {
	first := index > t.index
	t.index = max(t.index, index)
	if t.sim.raft.leader == n {
		t.leaderIndex = max(t.leaderIndex, index)
	}
	for i := range results {
		switch rec := results[i].Txn; {
		case rec == nil || rec.OutcomeOnly: // a rejection with only an outcome has nothing to record
		case !rec.Refused:
			t.record(rec, first)
		case first && results[i].Rejection == nil:
			t.onReported(rec.ID, false)
		}
		if !first || e.proposals[i].command.GetForget() == nil {
			continue
		}
		for _, h := range t.order {
			if h.finished && !h.forgotten && n.machine.TxnOrOutcome(h.id) == nil {
				t.sim.counts["forgotten"]++
				h.forgotten, h.forgetIndex = true, index
			}
		}
	}
	if index%hashEvery == 0 {
		t.compare(n, index)
	}
}

// compare checks that all nodes have the same state at index, and occasionally that the state survives a
// snapshot and restore.
func (t *oracle) compare(n *node, index uint64) {
	state := string(t.sim.snapshotOf(n.machine))
	if other, ok := t.hashes[index]; ok && other != state {
		t.sim.fail("equal states at equal index", "%s differs at index %d", n.name, index)
	}
	t.hashes[index] = state
	delete(t.hashes, index-32*hashEvery)
	if index%restoreEvery == 0 && string(t.sim.snapshotOf(t.sim.restored([]byte(state)))) != state {
		t.sim.fail("a restored state is the same", "index %d", index)
	}
}

// record updates an attempt's history from its record.
func (t *oracle) record(rec *fsm.Txn, first bool) {
	h := t.attempts[rec.Attempt]
	if h == nil {
		h = &attemptHistory{id: rec.ID, attempt: rec.Attempt, digest: rec.Digest(), branches: make([]branch, len(rec.Branches))}
		for i := range rec.Branches {
			h.branches[i] = branch{participant: t.sim.participant(rec.Branches[i].Participant), digest: rec.Branches[i].Digest}
		}
		t.attempts[rec.Attempt] = h
		t.order = append(t.order, h)
		t.sim.counts["begun"]++
		if t.never[rec.Attempt] {
			t.sim.fail("P7 inquiry", "attempt %s of %s began after it was reported as never begun", rec.Attempt, rec.ID)
		}
		if rec.First != nil {
			t.restarted(rec)
		}
	}
	switch d := decisionOf(rec); {
	case d == undecided:
	case h.decision == undecided:
		t.decided(h, rec, d)
	case h.decision != d:
		t.sim.fail("P4 one decision", "%s of %s was decided %s, and is %s", rec.Attempt, rec.ID, h.decision, d)
	}
	if first && rec.State.Finished() && !h.finished {
		h.finished, h.finish = true, rec.FinishIndex
		t.finish(h, rec)
	}
}

// restarted ends the earlier attempts of a record: they can never commit.
func (t *oracle) restarted(rec *fsm.Txn) {
	for _, h := range slices.Backward(t.order) {
		if h.id == rec.ID && h.attempt != rec.Attempt {
			h.decision, h.finished = aborted, true
		}
		if h.attempt == *rec.First {
			return
		}
	}
}

func (t *oracle) decided(h *attemptHistory, rec *fsm.Txn, d decision) {
	h.decision = d
	for i := range h.branches {
		h.branches[i].vote = rec.Branches[i].Vote
	}
	if d == committed {
		t.sim.counts["committed"]++
	} else {
		t.sim.counts["aborted"]++
		if t.sim.cfg.Profile == Calm && !t.sim.manual {
			t.sim.fail("P9 failover aborts nothing", "%s of %s aborted: %+v", h.attempt, h.id, rec.Reason)
		}
	}
	o := t.fresh[h.id]
	if o == nil || d != committed {
		return
	}
	if o.commits++; o.commits > 1 {
		t.sim.fail("P10 an id runs once", "%s committed %d times", h.id, o.commits)
	}
	if o.gotAbort {
		t.sim.fail("P10 responses are correct", "%s was reported as ABORT but committed as %s", h.id, h.attempt)
	}
}

// finish checks that the branch states logged by a Finish are true.
func (t *oracle) finish(h *attemptHistory, rec *fsm.Txn) {
	for i := range h.branches {
		b, s := &h.branches[i], rec.Branches[i].Settled
		switch {
		case b.byHand && !b.gaveUp && (h.decision == committed) != (b.committed > 0) && !s.NeedsOperator():
			t.sim.fail("P6 no heuristic is hidden", "%s of %s was settled by hand at %s, and is logged as %s", h.attempt, h.id, b.participant.name, pb.Settled(s))
		case b.exempt(), b.vote == fsm.VoteReadOnly:
		case s != fsm.SettledDone:
			t.sim.fail("P6 no heuristic without an operator", "%s of %s: %s at %s", h.attempt, h.id, pb.Settled(s), b.participant.name)
		case h.decision == committed && b.committed == 0:
			t.sim.fail("P8 finished means acknowledged", "%s of %s is not committed at %s", h.attempt, h.id, b.participant.name)
		case b.participant.disk.holds(participant.Ref{ID: h.id, Attempt: h.attempt, Digest: b.digest}):
			t.sim.fail("P8 finished means acknowledged", "%s of %s is still prepared at %s", h.attempt, h.id, b.participant.name)
		}
	}
}

// attemptOf returns the attempt to which a retained outcome belongs, or nil.
func (t *oracle) attemptOf(outcome *fsm.Txn) *attemptHistory {
	for _, h := range t.order {
		if h.id == outcome.ID && h.finish == outcome.FinishIndex {
			return h
		}
	}
	return nil
}

// branch returns an attempt's branch at p, or nil.
func (t *oracle) branch(a fsm.Attempt, p *simParticipant) *branch {
	h := t.attempts[a]
	if h == nil {
		return nil
	}
	for i := range h.branches {
		if h.branches[i].participant == p {
			return &h.branches[i]
		}
	}
	return nil
}

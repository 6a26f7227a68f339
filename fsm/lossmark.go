package fsm

import (
	"bytes"
	"slices"
)

// This file adds what the state knows about lost commits to the records that callers and operators see. No check, and
// no decision about a branch, depends on it.

// lossMark remembers an acknowledged loss for as long as the outcome of its transaction is retained. The list of losses
// cannot do that: it must forget the loss once the watermark has passed it, so that a restore from an older backup,
// which also undoes the repair, lists it again.
type lossMark struct {
	branches  uint64    // bit i is set if a database has lost branch i
	heuristic Heuristic // for the time when only the outcome is left
}

func (h idHash) compare(other idHash) int { return bytes.Compare(h[:], other[:]) }

// markLoss is called just before a listed loss is acknowledged.
func (m *Machine) markLoss(c keptCommit) {
	id := c.txn.ID
	outcomeWillBeDropped := m.txns[id] != nil || m.retained(id) != nil // which removes the mark
	if m.version >= versionLossMarks && outcomeWillBeDropped {
		hash := hashID(id)
		m.lossMarks[hash] = lossMark{m.lossMarks[hash].branches | c.lostBranches, m.WithLosses(c.txn).Heuristic()}
	}
}

// WithLosses returns t as callers and operators must see it: a branch that its database has lost is Lost. It needs an
// operator until the loss is acknowledged.
func (s *state) WithLosses(t *Txn) *Txn {
	var mark lossMark
	if len(s.lossMarks) > 0 {
		mark = s.lossMarks[hashID(t.ID)]
	}

	lost, isListed := mark.branches, false
	for i, b := range t.Branches {
		if c := s.kept[b.Participant][t.ID]; c.lacks(i) {
			lost |= 1 << i
			isListed = isListed || c.listed()
		}
	}
	if lost == 0 {
		return t
	}

	shown := t.clone()
	shown.Acknowledged = !isListed && !t.NeedsOperator()
	if t.OutcomeOnly {
		shown.heuristic = mark.heuristic
	}
	for i := range shown.Branches {
		if lost&(1<<i) != 0 {
			shown.Branches[i].Settled = Lost
		}
	}
	return shown
}

// HasListedLosses reports whether any database has a lost commit that awaits its acknowledgement.
func (s *state) HasListedLosses() bool {
	return slices.ContainsFunc(sortedValues(s.participants), func(p *Participant) bool {
		listed, _ := s.CountLosses(p.Name)
		return listed > 0
	})
}

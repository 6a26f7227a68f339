package fsm

import (
	"maps"
	"slices"
)

// ClusterID returns the cluster's random id, or "" before the first Establish.
func (m *Machine) ClusterID() string { return m.clusterID }

// Generation returns the generation, which increases after the cluster has lost part of its log (P14).
func (m *Machine) Generation() uint32 { return m.generation }

// Index returns the index of the last applied entry.
func (m *Machine) Index() uint64 { return m.index }

// ForgottenFinish returns the highest Finish index of any transaction whose outcome was dropped.
func (m *Machine) ForgottenFinish() uint64 { return m.forgottenFinish }

// Leader returns the node and term of the last applied Establish. The node may have been deposed since.
func (m *Machine) Leader() (NodeAddress, uint64) { return m.nodes[m.leaderID], m.term }

// Nodes returns the known node addresses, sorted by id.
func (m *Machine) Nodes() []NodeAddress { return sortedValues(m.nodes) }

// Participant returns the registry's record of a name, or nil.
func (m *Machine) Participant(name string) *Participant { return m.participants[name] }

// Participants returns all participants, sorted by name.
func (m *Machine) Participants() []*Participant { return sortedValues(m.participants) }

// UnsettledBranches counts the branches of a participant with a pending vote or acknowledgement.
func (m *Machine) UnsettledBranches(participant string) int { return m.unsettled[participant] }

// Txn returns the full record of an id, or nil.
func (m *Machine) Txn(id string) *Txn {
	if t := m.TxnOrOutcome(id); t != nil && !t.OutcomeOnly {
		return t
	}
	return nil
}

// Unfinished lists every transaction that is not finished, oldest attempt first.
func (m *Machine) Unfinished() []*Txn {
	all := slices.SortedFunc(maps.Values(m.txns), func(a, b *Txn) int { return a.Attempt.Compare(b.Attempt) })
	return slices.DeleteFunc(all, func(t *Txn) bool { return t.State.Finished() })
}

// UnfinishedCount counts the transactions that are not finished.
func (m *Machine) UnfinishedCount() int { return m.unfinished }

// PreparingCount counts the transactions that are not decided.
func (m *Machine) PreparingCount() int { return m.preparing }

// FinishedCount counts finished transactions whose records are kept.
func (m *Machine) FinishedCount() int {
	return m.finished.records.len() + len(m.txns) - m.UnfinishedCount()
}

// OutcomeCount counts finished transactions of which only the outcome is retained, and refusals of runs.
func (m *Machine) OutcomeCount() (count int) {
	for i := range m.finished.submitters {
		count += m.finished.submitters[i].len()
	}
	return count
}

// LargestSubmitter returns the submitter that has the most retained outcomes, or "".
func (m *Machine) LargestSubmitter() string {
	if o := m.finished.largest(); o != nil {
		return o.submitter
	}
	return ""
}

// LastFinish returns the index of the newest Finish or refusal of a run, forgotten or not.
func (m *Machine) LastFinish() uint64 {
	last := max(m.finished.lastPosition(), m.forgottenFinish)
	for _, o := range m.finished.submitters {
		last = max(last, o.at(o.end-1).finishIndex())
	}
	return last
}

// Begun reports whether the attempt ever began (P3).
func (m *Machine) Begun(a Attempt) bool { return m.attempts.has(a) }

// NewestBegun returns the newest attempt that began in a term. Its Sequence is 0 if there is none.
func (m *Machine) NewestBegun(generation uint32, term uint64) Attempt {
	return m.attempts.newest(Attempt{Generation: generation, Term: term})
}

// BranchStatus is the status of one branch of one attempt in this replica's state. A replica may lag, so not
// every node may report every status to a participant (P7).
type BranchStatus uint8

// The kinds of BranchStatus.
const (
	// NeverBegun: the attempt has not begun. Only a leader past its barrier may conclude that it never will.
	NeverBegun BranchStatus = iota
	// Undecided: the record is PREPARING. Only a leader may answer WAIT.
	Undecided
	// DecidedCommit and DecidedAbort are final, so any replica may report them.
	DecidedCommit
	DecidedAbort
	// Forgotten: the attempt began and its record was dropped.
	Forgotten
	// Mismatched: the attempt's record has no such branch with that digest.
	Mismatched
)

// BranchStatus returns the status of a branch. finished reports that the attempt awaits no acknowledgements.
func (m *Machine) BranchStatus(id string, a Attempt, participant string, digest Digest) (s BranchStatus, finished bool) {
	t := m.Txn(id)
	superseded := t != nil && t.supersedes(a)
	if t == nil || t.Attempt != a && !superseded || t.Refused {
		if m.attempts.has(a) {
			return Forgotten, true
		}
		return NeverBegun, false
	}
	i := t.BranchOf(participant)
	switch {
	case i < 0 || t.Branches[i].Application || t.Branches[i].Digest != digest:
		return Mismatched, false
	case superseded: // only the newest attempt can commit
		return DecidedAbort, true
	case t.State == Preparing:
		return Undecided, false
	case t.State.Commit() && t.Branches[i].Vote == VoteReadOnly:
		// The branch voted that it has nothing to commit, so the effects of a late Prepare must be rolled back.
		return DecidedAbort, t.State.Finished()
	case t.State.Commit():
		return DecidedCommit, t.State.Finished()
	}
	return DecidedAbort, t.State.Finished()
}

// NeedsOperator returns the sorted ids of transactions with unacknowledged heuristic or given-up branches.
func (m *Machine) NeedsOperator() (ids []string) {
	if m.needOperator == 0 {
		return nil
	}
	for id, t := range m.txns {
		if t.NeedsOperator() {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// sortedValues returns the values of m in key order.
func sortedValues[T any](m map[string]T) []T {
	values := make([]T, 0, len(m))
	for _, k := range slices.Sorted(maps.Keys(m)) {
		values = append(values, m[k])
	}
	return values
}

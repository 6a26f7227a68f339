package fsm

import (
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// A transaction is split if one of its application branches has committed although the log says that it must roll
// back. The decision or refusal that shows this expires, so the state keeps the branch's name until an operator has
// seen it (A8).

// MaxSplits limits Participant.Splits, so that an agent cannot fill the state with false reports.
const MaxSplits = 100

func (m *Machine) applyRecordSplits(c *fsmpb.RecordSplits) Result {
	old := m.participants[c.GetParticipant()]
	if old == nil {
		return rejection(KindParticipantUnknown, c.GetParticipant())
	}

	// Several agents report the same marker, and one report may be logged after the acknowledgement.
	all := union(old.Splits, slices.DeleteFunc(slices.Clone(c.GetBranches()), m.SplitAcknowledged))

	next := *old
	next.Splits = all[:min(len(all), MaxSplits)]
	m.participants[next.Name] = &next
	return Result{Participant: &next}
}

func (m *Machine) applyAcknowledgeSplits(index uint64, c *fsmpb.AcknowledgeSplits) Result {
	for _, old := range m.Participants() {
		next := *old
		next.Splits = nil
		for _, branch := range old.Splits {
			if !strings.HasPrefix(branch, c.GetId()+":") {
				next.Splits = append(next.Splits, branch)
				continue
			}
			// The marker must not raise the alert again before its agent has deleted it. So the acknowledgement is
			// retained like a refusal, under the branch's name.
			m.addOutcome(refusals, newOutcome(&Txn{ID: branch, State: Aborted, Refused: true, FinishIndex: index}))
		}
		m.participants[next.Name] = &next
	}
	return Result{}
}

// SplitAcknowledged reports whether an operator has acknowledged the split of a branch within the retention.
func (m *Machine) SplitAcknowledged(branch string) bool { return m.TxnOrOutcome(branch) != nil }

// Splits returns the unacknowledged splits of a transaction, each as PARTICIPANT=BRANCH.
func (m *Machine) Splits(id string) (receipts []string) {
	for _, p := range m.Participants() {
		for _, branch := range p.Splits {
			if strings.HasPrefix(branch, id+":") {
				receipts = append(receipts, p.Name+"="+branch)
			}
		}
	}
	return receipts
}

package fsm

import (
	"maps"
	"slices"
)

// This file implements the cluster's part of a restore point (docs/design/pause.md).

// pointAuditRecords is how many of the newest audit records a restore point has. It has none of the backup role,
// which could otherwise displace the others.
const pointAuditRecords = 100

// SnapshotWithoutTransactions returns the state that a restore point needs. Its size does not depend on the load.
//
// At a restore point, the databases have applied every commit, and restoring to that point rolls back all other
// branches. The databases therefore need none of the recorded decisions.
func (m *Machine) SnapshotWithoutTransactions() *Snapshot {
	s := m.state
	s.nodes = maps.Clone(m.nodes)
	s.participants = maps.Clone(m.participants)
	s.attempts = slices.Clone(m.attempts)
	audit := slices.DeleteFunc(slices.Clone(m.audit), (*AuditRecord).byBackupRole)
	s.audit = audit[max(0, len(audit)-pointAuditRecords):]
	s.txns = nil
	s.kept = nil
	s.lossMarks = nil
	s.finished = finishedTxns{forgottenRecord: m.index}
	s.forgottenFinish = m.index
	return &Snapshot{s}
}

// ReturnParticipant records that the database of a registered participant was recovered to a restore point, and has a
// new incarnation. Like any new incarnation, it is not expected to contain any earlier commit (F7). It is not a
// command: call it only on a state that no replica is using, after DetachParticipants.
func (m *Machine) ReturnParticipant(name, incarnation string) {
	old := m.participants[name]
	m.participants[name] = &Participant{Name: name, Kind: old.Kind, State: ParticipantActive, Incarnation: incarnation, Returned: true}
}

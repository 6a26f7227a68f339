package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// This file tracks which server of a database takes part in transactions. The rules F1 to F7 are in
// docs/design/failover.md, and loss.go tracks the commits that a server may lack.

const (
	// MaxEpoch is the highest epoch that fits into the name of an application branch.
	MaxEpoch = 36*36*36*36*36 - 1
	// MaxInstanceBytes limits the name of an instance.
	MaxInstanceBytes = 128
)

// Database is what the cluster knows about the servers of a participant. It is immutable once stored.
//
// Its log positions are encoded by Since, so they keep increasing across generations.
type Database struct {
	// Instance names the instance to which Epoch was assigned. It is empty before the first epoch of a generation or
	// incarnation.
	Instance string
	Epoch    uint32
	// AdmittedEpoch is the latest epoch that was admitted. All losses found up to that epoch count as accepted.
	AdmittedEpoch uint32
	// UncheckedBelow is the latest epoch that was admitted after an incomplete check (F6).
	UncheckedBelow uint32
	// UncheckedAttempt is the equivalent of UncheckedBelow for submitted branches, which have no epoch. If an attempt
	// at or below it has no record, it may have committed and left its branch prepared in this database.
	UncheckedAttempt Attempt
	// Watermark is a position that the instance has stored durably (F1).
	Watermark uint64
	// Start is the position at which the generation or the incarnation began. No check covers earlier decisions (F7).
	Start uint64
	// Forgotten is the highest Finish position of this database's commits whose records were dropped. A check that
	// starts from a lower watermark is incomplete (F4).
	Forgotten uint64
	// Incomplete means that the current epoch is not admitted, and that its last check could not cover every commit.
	// Only the commits that finished before the Unix time IncompleteSinceMS are known to be covered.
	Incomplete        bool
	IncompleteSinceMS int64
	// Disagreement is set when the agents disagree about which server is the primary, and stays set until that is resolved.
	Disagreement *Disagreement
}

// Disagreement records that some agents of a database have reached a writable server other than the current instance.
// That server may be a copy, so its agents must not count as a majority just because the other agents are down (F3).
type Disagreement struct {
	// Agents is the highest number of agents that have reached any server at once.
	Agents uint32
	// Witnesses lists the endpoints of the agents that last reached the current instance, sorted. They may have left
	// the registry since, because an agent unregisters when it stops.
	Witnesses []string
}

// Proto converts d to the message used in commands and snapshots. It returns nil if d is nil.
func (d *Disagreement) Proto() *fsmpb.Disagreement {
	if d == nil {
		return nil
	}
	return &fsmpb.Disagreement{Agents: d.Agents, Witnesses: d.Witnesses}
}

func disagreementFrom(p *fsmpb.Disagreement) *Disagreement {
	if p == nil {
		return nil
	}
	return &Disagreement{Agents: p.GetAgents(), Witnesses: slices.Clone(p.GetWitnesses())}
}

// Admitted reports whether the instance takes part in transactions.
func (d *Database) Admitted() bool { return d.Instance != "" && d.AdmittedEpoch == d.Epoch }

// Counts reports whether a receipt or vote of an epoch may be part of a commit (F2).
func (p *Participant) Counts(epoch uint32) bool {
	return p.Database == nil || p.Database.Admitted() && p.Database.Epoch == epoch
}

// PresumesAbort reports whether presumed abort applies to a submitted branch that is prepared on the instance of the
// given epoch, and whose attempt has begun but has no record. It applies only if a check has covered every commit to
// which the branch could belong (F5).
func (m *Machine) PresumesAbort(participant string, epoch uint32, a Attempt) bool {
	d := m.Database(participant)
	return d != nil && d.Admitted() && d.Epoch == epoch && a.Generation == m.generation && d.UncheckedAttempt.Less(a)
}

func (d *Database) proto() *fsmpb.Database {
	if d == nil {
		return nil
	}
	return &fsmpb.Database{
		Instance: d.Instance, Epoch: d.Epoch, AdmittedEpoch: d.AdmittedEpoch, UncheckedBelow: d.UncheckedBelow, UncheckedAttempt: d.UncheckedAttempt.proto(),
		Watermark: d.Watermark, Start: d.Start, Forgotten: d.Forgotten, Incomplete: d.Incomplete, IncompleteSinceMs: d.IncompleteSinceMS,
		Disagreement: d.Disagreement.Proto(),
	}
}

func databaseFrom(p *fsmpb.Database) *Database {
	if p == nil {
		return nil
	}
	return &Database{
		Instance: p.GetInstance(), Epoch: p.GetEpoch(), AdmittedEpoch: p.GetAdmittedEpoch(), UncheckedBelow: p.GetUncheckedBelow(), UncheckedAttempt: attemptFrom(p.GetUncheckedAttempt()),
		Watermark: p.GetWatermark(), Start: p.GetStart(), Forgotten: p.GetForgotten(), Incomplete: p.GetIncomplete(), IncompleteSinceMS: p.GetIncompleteSinceMs(),
		Disagreement: disagreementFrom(p.GetDisagreement()),
	}
}

// Database returns the record of a participant's database, or nil if it has none.
func (s *state) Database(participant string) *Database {
	if p := s.participants[participant]; p != nil {
		return p.Database
	}
	return nil
}

// Watermark returns the logged watermark of a participant's database, or 0 if it has none.
func (s *state) Watermark(participant string) uint64 {
	if d := s.Database(participant); d != nil {
		return d.Watermark
	}
	return 0
}

// Position returns the position of the last applied entry, which may become a watermark.
func (s *state) Position() uint64 { return s.position(s.index) }

func (s *state) position(index uint64) uint64 { return Since(s.generation, index) }

// setDatabase replaces the record of a registered participant's database. d may be nil.
func (m *Machine) setDatabase(participant string, d *Database) Result {
	next := *m.participants[participant]
	next.Database = d
	m.participants[participant] = &next
	return Result{Participant: &next}
}

// registerData resets the database record for a new incarnation, which is not expected to contain any earlier commit (F7).
func (m *Machine) registerData(participant string, isDatabase bool, index uint64) {
	old := m.Database(participant)
	if !isDatabase {
		delete(m.kept, participant)
		m.setDatabase(participant, nil)
		return
	}

	old = cmp.Or(old, &Database{})
	m.setDatabase(participant, &Database{Epoch: old.Epoch, AdmittedEpoch: old.AdmittedEpoch, Start: m.position(index), UncheckedAttempt: m.attempts.last()})
	m.releaseKept(participant)
}

// forgetUnproven is called when a removed participant returns with its data. Its agent has deleted the evidence of
// commits, even above the watermark, so a check would wrongly report those commits as lost. If there are any,
// forgetUnproven marks them as forgotten, which makes the check incomplete instead.
func (m *Machine) forgetUnproven(participant string, index uint64) {
	d := *m.Database(participant)
	if unproven, _ := m.commitsToCheck(participant, d.Watermark); len(unproven) > 0 {
		d.Start = m.position(index)
		d.Forgotten = m.Position()
		d.UncheckedAttempt = m.attempts.last()
		m.setDatabase(participant, &d)
		m.releaseKept(participant)
	}
}

// forgetInstances clears each database's instance when a generation starts, because the lost history may have contained other
// epochs and commits (F7). A disagreement is kept, since restoring the cluster does not correct a misconfigured agent.
func (m *Machine) forgetInstances(index uint64) {
	for _, p := range m.Participants() {
		if d := p.Database; d != nil {
			start := m.position(index)
			m.setDatabase(p.Name, &Database{Epoch: d.Epoch, AdmittedEpoch: d.AdmittedEpoch, UncheckedBelow: d.UncheckedBelow, Disagreement: d.Disagreement, Start: start, Forgotten: start})
			m.releaseKept(p.Name)
		}
	}
}

// inEpoch returns a copy of a database's record, or a rejection if epoch is not the current one.
func (m *Machine) inEpoch(participant string, epoch uint32) (Database, *Result) {
	switch d := m.Database(participant); {
	case d == nil:
		return Database{}, new(rejection(KindParticipantUnknown, participant))
	case d.Instance == "" || d.Epoch != epoch:
		return Database{}, new(rejection(KindOldEpoch, participant))
	default:
		return *d, nil
	}
}

func (m *Machine) applyStartEpoch(c *fsmpb.StartEpoch) Result {
	old := m.Database(c.GetParticipant())
	switch {
	case old == nil:
		return rejection(KindParticipantUnknown, c.GetParticipant())
	case c.GetEpoch() <= old.Epoch:
		return rejection(KindOldEpoch, c.GetParticipant())
	case c.GetEpoch() > MaxEpoch || c.GetInstance() == "" || len(c.GetInstance()) > MaxInstanceBytes:
		return malformed(fmt.Sprintf("epoch of at most %d, instance of 1 to %d bytes", MaxEpoch, MaxInstanceBytes))
	}

	d := *old
	d.Instance = c.GetInstance()
	d.Epoch = c.GetEpoch()
	d.Incomplete = false
	d.IncompleteSinceMS = 0

	// From now on the state keeps the commits that this instance may lack, however long it waits for an operator.
	d.Watermark = min(d.Watermark, c.GetWatermark())

	if d.Instance != old.Instance {
		d.Disagreement = disagreementFrom(c.GetDisagreement())
	}
	if old.Instance == "" && c.GetWasAdmitted() {
		d.AdmittedEpoch = d.Epoch
	}
	m.setDatabase(c.GetParticipant(), &d)
	m.dropUnacceptedLosses(c.GetParticipant())
	return Result{Participant: m.participants[c.GetParticipant()]}
}

func (m *Machine) applyRecordDisagreement(c *fsmpb.RecordDisagreement) Result {
	d, rejected := m.inEpoch(c.GetParticipant(), c.GetEpoch())
	if rejected != nil {
		return *rejected
	}

	d.Disagreement = disagreementFrom(c.GetDisagreement())
	return m.setDatabase(c.GetParticipant(), &d)
}

func (m *Machine) applyAdmit(c *fsmpb.Admit) Result {
	d, rejected := m.inEpoch(c.GetParticipant(), c.GetEpoch())
	if rejected != nil {
		return *rejected
	}
	if m.AwaitsAcceptance(c.GetParticipant()) && !c.GetAcceptLoss() {
		return rejection(KindLossNotAccepted, c.GetParticipant())
	}

	if d.Incomplete {
		d.UncheckedBelow = d.Epoch
		d.UncheckedAttempt = m.attempts.last()
	}
	d.AdmittedEpoch = d.Epoch
	d.Incomplete = false
	d.IncompleteSinceMS = 0
	return m.setDatabase(c.GetParticipant(), &d)
}

func (m *Machine) applyRaiseWatermark(c *fsmpb.RaiseWatermark) Result {
	d, rejected := m.inEpoch(c.GetParticipant(), c.GetEpoch())
	switch {
	case rejected != nil:
		return *rejected
	case !d.Admitted():
		return rejection(KindOldEpoch, c.GetParticipant())
	case c.GetWatermark() > m.Position():
		return malformed("watermark: at most the position of the previous entry")
	}

	d.Watermark = max(d.Watermark, c.GetWatermark())
	m.setDatabase(c.GetParticipant(), &d)
	m.releaseKept(c.GetParticipant())
	return Result{Participant: m.participants[c.GetParticipant()]}
}

// outdatedVoter returns a participant whose vote or receipt for a COMMIT does not come from its admitted epoch, or "".
func (m *Machine) outdatedVoter(t *Txn, c *fsmpb.Decide) string {
	if !c.GetCommit() || c.GetByOperator() {
		return ""
	}

	for i, b := range t.Branches {
		epoch := c.GetVotes()[i].GetEpoch()
		if b.Application {
			epoch = b.Epoch
		}
		if !m.participants[b.Participant].Counts(epoch) {
			return b.Participant
		}
	}
	return ""
}

// dropEpochs clears the epochs of a decided record to save space. t must not be stored yet.
func (t *Txn) dropEpochs() {
	for i := range t.Branches {
		t.Branches[i].Epoch = 0
	}
}

// LastCommit returns the position at which the latest commit with a branch in a database finished. Snapshots omit this
// value, so it can differ between replicas, and the result of a command must never depend on it.
func (m *Machine) LastCommit(participant string) uint64 { return m.lastCommits[participant] }

func (m *Machine) noteFinish(t *Txn) {
	for _, b := range t.Branches {
		if t.State.Commit() && m.Database(b.Participant) != nil {
			m.lastCommits[b.Participant] = m.position(t.FinishIndex)
		}
	}
}

// NeedsEvidence reports whether a participant must keep the proof that it has committed t, because a check could still
// ask for it (F1). t may be nil.
func (m *Machine) NeedsEvidence(t *Txn, participant string) bool {
	p := m.participants[participant]
	if p == nil || p.Database == nil || p.State == ParticipantRemoved || t == nil || !t.State.Commit() {
		return false
	}
	return !t.State.Finished() || m.position(t.FinishIndex) > p.Database.Watermark
}

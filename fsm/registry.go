package fsm

import (
	"cmp"
	"slices"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// ParticipantState is the state of a registered participant (P18).
type ParticipantState uint8

// The states of a participant.
const (
	ParticipantActive ParticipantState = iota + 1
	// ParticipantDraining accepts no new transactions; it is removed when its last branch is settled.
	ParticipantDraining
	// ParticipantRemoved may still send inquiries.
	ParticipantRemoved
)

func (s ParticipantState) String() string { return nameOf(s, "", "active", "draining", "removed") }

// Participant is the registry's record of a participant. It is immutable once stored.
type Participant struct {
	Name        string
	Endpoints   []string
	Kind        string
	Incarnation string
	// PendingIncarnation is a different incarnation that tried to register under this name and needs an
	// operator's approval (P14). The registered incarnation keeps working; the fence stops the other from
	// voting.
	PendingIncarnation string
	State              ParticipantState
	// Stopped means that the last process has unregistered. Its endpoint stays listed until another one joins.
	Stopped bool
	// Claim describes the participant's claim of lost history that started a generation. Only an operator's
	// acknowledgement clears it.
	Claim string
	// Quarantine is set by a second claim, until an operator lifts it or the participant is removed.
	Quarantine *Quarantine
	// Splits names the application branches that have committed against their decision, oldest first. Only an
	// operator's acknowledgement removes one.
	Splits []string
	// Database is nil unless the data are in a server that can fail over.
	Database *Database
	// Returned means that the database was recovered to a restore point together with this state, and has not
	// registered since. No other cluster knows its Incarnation, so it may register without an operator.
	Returned bool
}

func (p *Participant) proto() *fsmpb.Participant {
	out := &fsmpb.Participant{
		Name: p.Name, Endpoints: p.Endpoints, Kind: p.Kind, Incarnation: p.Incarnation, PendingIncarnation: p.PendingIncarnation,
		State: uint32(p.State), Stopped: p.Stopped, Claim: p.Claim, Splits: p.Splits, Database: p.Database.proto(), Returned: p.Returned,
	}
	if q := p.Quarantine; q != nil {
		out.Quarantine = &fsmpb.Quarantine{Claim: q.Claim, Since: q.Since.proto()}
	}
	return out
}

func participantFrom(p *fsmpb.Participant) *Participant {
	out := &Participant{
		Name: p.GetName(), Endpoints: p.GetEndpoints(), Kind: p.GetKind(), Incarnation: p.GetIncarnation(), PendingIncarnation: p.GetPendingIncarnation(),
		State: ParticipantState(p.GetState()), Stopped: p.GetStopped(), Claim: p.GetClaim(), Splits: p.GetSplits(), Database: databaseFrom(p.GetDatabase()),
		Returned: p.GetReturned(),
	}
	if q := p.GetQuarantine(); q != nil {
		out.Quarantine = &Quarantine{Claim: q.GetClaim(), Since: attemptFrom(q.GetSince())}
	}
	return out
}

// Open reports whether p accepts new transactions.
func (p *Participant) Open() bool { return p.State == ParticipantActive }

// Detached reports whether p has not registered since the cluster was restored from a backup.
func (p *Participant) Detached() bool { return len(p.Endpoints) == 0 }

// DetachParticipants drops all endpoints, so that a cluster that starts from this state calls no participant until it
// registers again (P14). It is not a command: call it only on a state that no replica is using.
func (m *Machine) DetachParticipants() {
	for _, p := range m.Participants() {
		detached := *p
		detached.Endpoints = nil
		detached.Returned = false
		m.participants[p.Name] = &detached
	}
}

func (m *Machine) applyRegister(index uint64, c *fsmpb.RegisterParticipant) Result {
	if err := CheckParticipant("name", c.GetName()); err != nil {
		return malformed(err.Error())
	}
	if n := len(c.GetEndpoints()); n == 0 || n > MaxEndpoints {
		return malformed("endpoints: 1 to 16")
	}
	if slices.ContainsFunc(c.GetEndpoints(), func(e string) bool { return e == "" || len(e) > MaxEndpointBytes }) {
		return malformed("endpoints: 1 to 256 bytes each")
	}
	if len(c.GetKind()) > MaxKindBytes || len(c.GetIncarnation()) > maxIncarnationBytes {
		return malformed("kind and incarnation: at most 64 bytes each")
	}
	old := cmp.Or(m.participants[c.GetName()], &Participant{})
	p := &Participant{
		Name: c.GetName(), Endpoints: slices.Clone(c.GetEndpoints()), Kind: c.GetKind(),
		Incarnation: c.GetIncarnation(), State: ParticipantActive, Claim: old.Claim, Quarantine: old.Quarantine, Splits: old.Splits,
		Database: old.Database,
	}
	switch {
	case old.Name == "", old.State == ParticipantRemoved && !c.GetByParticipant():
	case old.State == ParticipantRemoved:
		return rejection(KindParticipantClosed, old.Name+" was removed")
	case old.Incarnation == "" || c.GetIncarnation() == "" || old.Incarnation == c.GetIncarnation() || c.GetAccept():
		p.Name = old.Name
		p.Incarnation = cmp.Or(p.Incarnation, old.Incarnation)
		if c.GetJoin() && !old.Stopped {
			if p.Endpoints = union(old.Endpoints, p.Endpoints); len(p.Endpoints) > MaxEndpoints {
				return malformed("endpoints: at most 16, including those already registered")
			}
		}
		if old.State == ParticipantDraining {
			p.State = ParticipantDraining // registering again does not cancel a removal
		}
	default:
		// A different incarnation must not receive the decisions of the registered one. Only record it, so that
		// a process started on an empty directory cannot take a healthy participant out of service.
		next := *old
		next.PendingIncarnation = c.GetIncarnation()
		m.participants[old.Name] = &next
		detail := "participant " + old.Name + " is registered with data " + old.Incarnation + ", not " + c.GetIncarnation() + ": an operator must accept it"
		return Result{Participant: &next, Rejection: &Rejection{Kind: KindIncarnation, Detail: detail}}
	}
	m.participants[p.Name] = p

	if p.Incarnation != old.Incarnation || p.Database == nil {
		m.registerData(p.Name, c.GetDatabase(), index)
	} else if old.State == ParticipantRemoved {
		m.forgetUnproven(p.Name, index)
	}
	return Result{Participant: m.participants[p.Name]}
}

// union returns old followed by the elements of more that it lacks.
func union(old, more []string) []string {
	list := slices.Clone(old)
	for _, e := range more {
		if !slices.Contains(list, e) {
			list = append(list, e)
		}
	}
	return list
}

func (m *Machine) applyRemove(c *fsmpb.RemoveParticipant) Result {
	old := m.participants[c.GetName()]
	if old == nil {
		return rejection(KindParticipantUnknown, c.GetName())
	}
	next := *old
	if len(c.GetEndpoints()) > 0 {
		remaining := slices.DeleteFunc(slices.Clone(old.Endpoints), func(e string) bool { return slices.Contains(c.GetEndpoints(), e) })
		if len(remaining) == 0 && !old.Detached() {
			next.Stopped = true
			remaining = old.Endpoints[len(old.Endpoints)-1:]
		}
		next.Endpoints = remaining
	} else if m.unsettled[old.Name] == 0 {
		next.State = ParticipantRemoved
		next.Quarantine = nil
	} else {
		next.State = ParticipantDraining
	}
	m.participants[old.Name] = &next
	return Result{Participant: &next}
}

// countSettled counts one branch as settled, and removes a draining participant after its last branch.
func (m *Machine) countSettled(participant string) {
	n := m.unsettled[participant] - 1
	invariant(n >= 0, "more branches settled than begun at ", participant)
	if n > 0 {
		m.unsettled[participant] = n
		return
	}
	delete(m.unsettled, participant)
	if p := m.participants[participant]; p != nil && p.State == ParticipantDraining {
		next := *p
		next.State = ParticipantRemoved
		next.Quarantine = nil
		m.participants[participant] = &next
	}
}

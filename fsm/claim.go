package fsm

import (
	"cmp"
	"math"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// Quarantine records a claim of lost history that did not start a new generation (P14). It is immutable once stored.
type Quarantine struct {
	// Claim describes what the participant reported.
	Claim string
	// Since has the generation and term in which the claim was logged. If the claim is true, the log may lack
	// attempts below it, or their decisions.
	Since Attempt
}

// applyClaim starts a generation for a participant's first claim of lost history, and quarantines the participant
// for a second one.
func (m *Machine) applyClaim(index, term uint64, c *fsmpb.Claim) Result {
	name := c.GetParticipant()
	claim := Truncate(c.GetDescription(), MaxReasonBytes)
	if err := CheckParticipant("participant", name); err != nil || claim == "" {
		return malformed("claim: needs a participant and a description")
	}
	// A participant that this log does not know stays detached until it registers.
	next := *cmp.Or(m.participants[name], &Participant{Name: name, State: ParticipantActive})
	highest := max(m.generation, c.GetSeenGeneration())
	switch {
	case c.GetGeneration() != m.generation || next.Quarantine != nil: // a repeated command
		return Result{}
	case next.Claim == "" && highest < math.MaxUint32:
		next.Claim = claim
		m.advanceGeneration(highest+1, index)
		next.Database = m.Database(name) // the generation has replaced it
	default:
		next.Quarantine = &Quarantine{Claim: claim, Since: Attempt{Generation: m.generation, Term: term}}
	}
	m.participants[name] = &next
	return Result{Participant: &next}
}

// applyAcknowledgeClaim clears a participant's claims. Lifting a quarantine means that its claim is accepted, so a
// generation starts unless one has started since. The cluster cannot wait for the participant to repeat the claim,
// because the participant's term is no longer evidence of a loss once the cluster has reached a later term.
func (m *Machine) applyAcknowledgeClaim(index uint64, c *fsmpb.AcknowledgeClaim) Result {
	old := m.participants[c.GetParticipant()]
	switch {
	case old == nil:
		return rejection(KindParticipantUnknown, c.GetParticipant())
	case old.Quarantine == nil:
	case !c.GetLiftQuarantine():
		return rejection(KindQuarantined, old.Name)
	case old.Quarantine.Since.Generation < m.generation:
	case m.generation == math.MaxUint32:
		return malformed("no generation can follow the current one")
	default:
		m.advanceGeneration(m.generation+1, index)
	}
	next := *m.participants[old.Name] // a new generation has replaced old
	next.Claim = ""
	next.Quarantine = nil
	m.participants[old.Name] = &next
	return Result{Participant: &next}
}

// advanceGeneration starts a generation at a log index (P14). Any id first submitted before that index may have
// run in the lost part of the log (P10).
func (m *Machine) advanceGeneration(generation uint32, index uint64) {
	m.generation = generation
	m.forgottenFinish = index
	m.idsLost = true
	m.forgetInstances(index)
}

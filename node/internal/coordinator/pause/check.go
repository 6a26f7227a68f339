package pause

import (
	"context"
	"maps"
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
)

// checkPausable returns an error if a participant cannot apply commits now, or waits for an operator.
func (s *Pauses) checkPausable(ctx context.Context, p *pause) error {
	s.Clients.AwaitProbes(ctx, participants.FirstProbeWait, slices.Collect(maps.Values(p.participants)))
	for _, name := range p.names() {
		r := p.participants[name]
		down := s.Clients.Get(name).Down()
		if d := r.Database; down == nil && d != nil && !d.Admitted() {
			down = participants.ErrPending
		}
		if down != nil {
			return rpc.ParticipantErrorf(name, rpc.ReasonParticipantUnavailable, "no pause, because participant %s is unavailable: see 'concordat doctor'", name)
		}

		// Only in these cases can the log lack the outcome of a prepared branch, whose sibling branches may have committed.
		lacksOutcomes := s.State.Generation > 1 || r.Database != nil && r.Database.UncheckedBelow > 0
		if lacksOutcomes && s.Census.MayHoldWaiting(r) {
			return rpc.ParticipantErrorf(name, rpc.ReasonConflictingState, "no pause, because participant %s has a prepared branch that waits for an operator, "+
				"or did not list its branches in time: see 'concordat participants prepared --needs-operator'", name)
		}
	}
	return s.checkWhole(p)
}

// checkWhole returns an error if the cluster knows of a transaction that may have been applied at only some of p's
// participants, or if one of them has switched servers since p began (S4).
func (s *Pauses) checkWhole(p *pause) error {
	waitsForOperator := func(participant, problem string) error {
		return rpc.ParticipantErrorf(participant, rpc.ReasonConflictingState,
			"participant %s %s, so a transaction may be done in part: see 'concordat alerts list'", participant, problem)
	}

	for _, name := range p.names() {
		before := p.participants[name]
		now := s.State.Participant(name)
		losses := replicated.Read(s.State, func(m *fsm.Machine) int { listed, _ := m.CountLosses(name); return listed })
		switch {
		case now.Incarnation != before.Incarnation, before.Database != nil && !now.Counts(before.Database.Epoch):
			return rpc.ParticipantErrorf(name, rpc.ReasonParticipantUnavailable, "participant %s has restarted or failed over during the pause; try again", name)
		case losses > 0:
			return waitsForOperator(name, "has lost commits")
		case len(now.Splits) > 0:
			return waitsForOperator(name, "has committed a branch against its decision")
		case now.Quarantine != nil:
			return waitsForOperator(name, "claims that the cluster has lost history")
		}
	}

	for _, id := range replicated.Read(s.State, (*fsm.Machine).NeedsOperator) {
		if rec := s.State.Record(id); p.coversRecord(rec) {
			return waitsForOperator(p.participantOf(rec), "has a transaction that waits for an operator")
		}
	}
	return nil
}

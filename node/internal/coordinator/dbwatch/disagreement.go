package dbwatch

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// This file logs that the agents of a database have reached different servers (F3 of docs/design/failover.md). Without that
// record, a new leader that reaches only the misconfigured agent would mistake that agent's copy for a new primary. A witness
// is an agent that has reached the current instance and no other. The callers of all functions hold watcher.turn.

// noteDisagreement sets sighting.disagreement if the agents reach several instances.
func (s survey) noteDisagreement() {
	if len(s.sightings) < 2 {
		return
	}

	reached := map[string]int{} // the number of instances, by agent
	for _, seen := range s.sightings {
		for _, address := range seen.agents {
			reached[address]++
		}
	}

	// An agent whose DSN lists several servers would connect to the copy as soon as the primary went down, so it does
	// not count as a witness.
	for _, seen := range s.sightings {
		seen.disagreement = seen.witnessing(uint32(len(reached)))
		seen.disagreement.Witnesses = slices.DeleteFunc(seen.disagreement.Witnesses, func(agent string) bool { return reached[agent] > 1 })
	}
}

// witnessing returns a disagreement among the given number of agents, whose witnesses are the agents that reach s.
func (s *sighting) witnessing(agents uint32) *fsm.Disagreement {
	return &fsm.Disagreement{Agents: agents, Witnesses: slices.Sorted(slices.Values(s.agents))}
}

// disagreementAfter returns what becomes of the logged disagreement after a survey that has reached the current
// instance. Either may be nil. Silence does not count as agreement: an agent that is down, or whose copy is down, may
// come back with the same wrong address.
func disagreementAfter(logged *fsm.Disagreement, current *sighting) *fsm.Disagreement {
	switch {
	case current.disagreement != nil && logged != nil:
		return &fsm.Disagreement{Agents: max(current.disagreement.Agents, logged.Agents), Witnesses: current.disagreement.Witnesses}
	case current.disagreement != nil:
		return current.disagreement
	case logged == nil || len(current.agents) >= int(logged.Agents):
		return nil
	}
	return current.witnessing(logged.Agents)
}

// recordDisagreement logs next, unless d has it already. Either d or next may be nil.
func (w *watcher) recordDisagreement(ctx context.Context, d *fsm.Database, next *fsm.Disagreement) error {
	if d == nil || proto.Equal(d.Disagreement.Proto(), next.Proto()) {
		return nil
	}

	c := &fsmpb.RecordDisagreement{Participant: w.name, Epoch: d.Epoch, Disagreement: next.Proto()}
	_, err := w.State.Propose(ctx, "", &fsmpb.Command{Kind: &fsmpb.Command_RecordDisagreement{RecordDisagreement: c}})
	return err
}

// reachedByWitness reports whether a witness is among the agents that reach seen. During a disagreement
// the log names the witnesses. Otherwise only this leader knows them.
func (w *watcher) reachedByWitness(d *fsm.Database, seen *sighting) bool {
	witnesses := w.witnesses
	if d.Disagreement != nil {
		witnesses = d.Disagreement.Witnesses
	}
	return slices.ContainsFunc(seen.agents, func(agent string) bool { return slices.Contains(witnesses, agent) })
}

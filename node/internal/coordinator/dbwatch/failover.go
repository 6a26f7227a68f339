package dbwatch

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
)

// This file finds the server that the cluster must use (F3).

const (
	// While the database is busy, the agent in use makes a new connection after reconnectEvery. A failure brings that
	// forward, but not to less than reconnectPause after the previous one.
	reconnectEvery = 5 * time.Second
	reconnectPause = time.Second

	// A survey costs each agent a new connection. Without a sign of a problem it is due after surveyEvery, and while the
	// agents disagree after surveyAgainEvery.
	surveyEvery      = 30 * time.Second
	surveyAgainEvery = 3 * time.Second

	// awaitAgentsFor is how long a leader waits for agents that are silent or reach no server, before it turns to another
	// instance without them.
	awaitAgentsFor = 10 * time.Second
)

// findInstance returns the instance that the cluster must use, or nil if there is none now.
func (w *watcher) findInstance(ctx context.Context, d *fsm.Database, afterFailure bool) *sighting {
	inUse := w.client.InUse()

	// An open connection shows whether the server still works.
	var current *sighting
	if d.Admitted() && inUse != "" {
		current = w.lookAt(ctx, inUse, d.Instance, false)
	}
	inOrder := current != nil && w.State.Now() < w.nextSurvey && !w.hasNewAgent.Load()

	// Only a new connection shows where the address leads by now. It costs the server far more, so most rounds make none.
	sinceReconnect := w.State.Now() - time.Duration(w.reconnectedAt.Load())
	sinceReconnect -= w.timeouts.slowness() // a slow server causes failures, and must not get more connections for that
	reconnectDue := afterFailure && sinceReconnect >= 0 || w.client.Busy() && sinceReconnect >= reconnectEvery
	if inOrder && !reconnectDue {
		return current
	}

	defer func() { w.reconnectedAt.Store(int64(w.State.Now())) }()
	if inOrder && w.lookAt(ctx, inUse, d.Instance, true) != nil {
		return current
	}
	if chosen := w.choose(ctx, d, w.survey(ctx, "")); chosen != nil {
		return chosen
	}
	return current // its server may only refuse new connections
}

// choose applies F3 to a survey. It returns the current instance, its successor, or nil, and raises or ends the alert.
func (w *watcher) choose(ctx context.Context, d *fsm.Database, s survey) (chosen *sighting) {
	others := s.except(d.Instance)
	hasSuccessor := len(others) == 1 && s.hasMajority(others[0]) && !others[0].leftBehind(d)

	// A former primary that has lost its synchronous standby still looks writable.
	if hasSuccessor && s.sightings[d.Instance] != nil {
		s = w.survey(ctx, d.Instance)
		others = s.except(d.Instance)
		hasSuccessor = len(others) == 1 && s.hasMajority(others[0]) && !others[0].leftBehind(d)
	}

	chosen = s.sightings[d.Instance]
	problem, inMinority, mayBeCopy := "", false, false
	switch {
	case len(others) == 0:
	case len(s.sightings) > 1:
		problem = "its agents reach several writable servers"
	case d.Instance != "" && dataOf(others[0].GetName()) != dataOf(d.Instance):
		problem = "its agents reach a logical copy of its database, such as a restored dump or an upgraded server"
	case others[0].leftBehind(d):
		problem = "its agents reach only a former primary"
	case hasSuccessor:
		chosen = others[0]
	default: // the other agents usually follow within moments
		inMinority = true
		if w.minoritySince == 0 {
			w.minoritySince = w.State.Now()
		}

		// An agent that used to reach the current instance has no wrong address, whatever keeps the others away.
		hasWitness := w.reachedByWitness(d, others[0])
		switch waited := w.State.Now() - w.minoritySince; {
		case waited > awaitAgentsFor && hasWitness:
			chosen, inMinority = others[0], false
		case d.Disagreement != nil && !hasWitness:
			mayBeCopy = true
		case waited > w.AlertAfter:
			problem = "too few of its agents reach a writable server"
		}
	}
	if !inMinority {
		w.minoritySince = 0
	}

	w.nextSurvey = w.State.Now() + surveyEvery
	w.ambiguity.Store(nil)
	if len(others) > 0 {
		w.nextSurvey = w.State.Now() + surveyAgainEvery
	}
	if problem != "" {
		w.ambiguity.Store(ambiguityAlert(w.name, problem, s, chosen))
	}
	if mayBeCopy {
		w.ambiguity.Store(copyAlert(w.name, d.Disagreement, s))
	}
	if chosen != nil {
		w.avoidOtherAgents(chosen, s)
	}
	return chosen
}

// dataOf returns the part of an instance's name that physical copies share.
func dataOf(instance string) string {
	data, _, _ := strings.Cut(instance, "/")
	return data
}

// avoidOtherAgents keeps the leader from calling the agents that reach only other servers than the chosen one.
func (w *watcher) avoidOtherAgents(chosen *sighting, s survey) {
	w.client.MarkOtherServers(func(address string) bool {
		reaches := func(seen *sighting) bool { return slices.Contains(seen.agents, address) }
		return !reaches(chosen) && slices.ContainsFunc(s.except(chosen.GetName()), reaches)
	})
}
